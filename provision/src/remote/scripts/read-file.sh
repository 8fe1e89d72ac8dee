# shellcheck shell=sh
# PROGRAM PATH: passes a file to cat or sha256sum. Prints nothing if the file is missing.
if [ -f "$2" ]; then "$1" <"$2"; fi
