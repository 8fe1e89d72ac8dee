# shellcheck shell=sh
# Precedes every script. The marker separates its output from what the login shell's startup files print.
echo
echo provision-output-begins
set -eu
umask 022
cd /
export LC_ALL=C PATH=/usr/sbin:/usr/bin:/sbin:/bin
