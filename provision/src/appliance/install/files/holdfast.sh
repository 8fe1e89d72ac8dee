# shellcheck shell=sh
# Greets an interactive login. Any output would disturb scp and `ssh HOST COMMAND`.
case $- in
*i*)
    if [ -x /usr/bin/provision ]; then
        timeout --foreground --kill-after=1 10 /usr/bin/provision greet ||
            echo "Holdfast: the member's state is unknown. Next: provision status"
    fi
    ;;
esac
