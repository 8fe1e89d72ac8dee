# shellcheck shell=sh
# move|copy|drop-ins PATH: keeps what is about to be replaced, as PATH.orig-TIME.
suffix=.orig-$(date +%s)
case $1 in
move) if [ -e "$2" ]; then mv -T "$2" "$2$suffix"; fi ;;
copy) cp -p "$2" "$2$suffix" ;;
drop-ins) for file in "$2"/*.toml; do if [ -e "$file" ]; then mv "$file" "$file$suffix"; fi; done ;;
esac
