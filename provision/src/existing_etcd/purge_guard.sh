# shellcheck shell=sh
# Written by provision. A purge of etcd's package would delete /var/lib/etcd and the user etcd, which Holdfast's member
# or its way back to etcd needs. dpkg runs this script before each change, so that a purge keeps both.
# provision adopt --back removes it. Without this file, a purge works as usual.
set -e

self=/etc/dpkg/dpkg.cfg.d/holdfast.sh
settings=/etc/default/etcd
copy=/run/holdfast-etcd-settings

if [ "$1" = purged ]; then
    if [ -e "$copy" ]; then
        mv "$copy" "$settings.before-purge"
    fi
    echo "holdfast: /var/lib/etcd and the user etcd are kept, because Holdfast uses them. Do not delete that directory."
    exit
fi

for script in /var/lib/dpkg/info/etcd-server.postrm /var/lib/dpkg/info/etcd.postrm; do
    [ -w "$script" ] || continue
    if [ "$1" = unguard ]; then
        sed -i "\\|$self|d" "$script"
        continue
    fi

    # dpkg deletes the settings before it runs the package's script.
    if [ -e "$settings" ]; then
        cp -p "$settings" "$copy" || true
    fi
    # A failure stops dpkg, which may be needed to free disk space. So only a removal fails.
    grep -q -F "$self" "$script" ||
        sed -i "1a if [ \"\$1\" = purge ] && [ -e $self ]; then exec sh $self purged; fi" "$script" ||
        case ${DPKG_HOOK_ACTION-purge} in remove | purge) exit 1 ;; esac
done
