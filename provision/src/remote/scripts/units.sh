# shellcheck shell=sh
# stop-member|disable-all|restart-archiver|start-signer
archiver() {
    if systemctl --quiet is-active holdfast-archive.service; then systemctl "$1" holdfast-archive.service; fi
}

case $1 in
stop-member)
    # A disabled server stays down after a reboot. The archiver stops after it, so that it stores the last entries.
    if systemctl cat holdfast.service >/dev/null 2>&1; then systemctl disable --now --quiet holdfast.service; fi
    archiver stop
    ;;
disable-all)
    for unit in $(systemctl list-unit-files --no-legend --state=enabled 'holdfast*' | cut -d ' ' -f 1); do
        case $unit in holdfast-client-*) ;; *) systemctl disable --quiet --now "$unit" ;; esac
    done
    ;;
restart-archiver) archiver restart ;;
start-signer)
    if systemctl --quiet is-enabled holdfast-pki.service 2>/dev/null; then systemctl start holdfast-pki.service; fi
    ;;
esac
