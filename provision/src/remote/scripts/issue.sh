# shellcheck shell=sh
# PROVISION ROLES FLAG...: prints the trusted CAs, and the certificate and key of each role, each followed by an empty
# line. The host keeps no key.
program=$1 roles=$2
shift 2
mkdir -p /run/provision
dir=$(mktemp -d /run/provision/client.XXXXXX)
trap 'rm -rf "$dir"' EXIT
"$program" pki issue --out "$dir" "$@" >/dev/null
grep . "$dir/ca.crt"
echo
for role in $roles; do
    for end in crt key; do
        grep . "$dir/$role.$end"
        echo
    done
done
