# shellcheck shell=bash
# The scenarios of deploy/chains for the read-only login. The user admin of the operator's machine has only that login's key.

chain read-only \
    deployment_creates_the_read_only_login \
    "read_only_plan_agrees_with_the_full_one deployment_creates_the_read_only_login" \
    "read_only_plan_says_what_it_cannot_check deployment_creates_the_read_only_login" \
    "read_only_login_changes_nothing_and_reads_no_secret deployment_creates_the_read_only_login" \
    "read_only_login_survives_a_reboot_and_can_be_revoked deployment_creates_the_read_only_login"

CANARY=canary-4711

# read_only CODE WORDS COMMAND-LINE: like operate, in that user's home directory.
read_only() {
    operate "$1" "$2" "runuser --login admin --command '$3'"
}

# propose [SED-ARGUMENT...]: gives that user the operator's file, with an edit.
propose() {
    sed -e '' "$@" "$HOME_DIR/cluster.toml" | install -m 0644 /dev/stdin "$WORK/operator/home/admin/cluster.toml"
}

plan_read_only() {
    read_only "$1" "$2" "provision deploy cluster.toml --plan --read-only ${3:-}"
}

# query WORDS JSON: sends a query of its own making to db-1, as a hostile holder of the key could.
query() {
    printf %s "$2" | install -m 0644 /dev/stdin "$WORK/operator/home/admin/query"
    read_only 0 "$1" "ssh holdfast-plan@$(address db-1) provision request --relay <query"
    [[ $OUTPUT != *"$CANARY"* ]] || fail "the answer has a secret:"$'\n'"$(grep -o ".\{0,200\}$CANARY" <<<"$OUTPUT")"
}

# request_query NAME [SETTINGS [REQUEST]]
request_query() {
    local release settings=\"Applied\"
    release=$("$PROVISION" --version | sed 's/.* //; s/+.*//')
    [ -z "${2:-}" ] || settings="{\"Sent\":\"$2\"}"
    echo "{\"Request\":{\"release\":\"$release\",\"name\":\"$1\",\"envelope\":{\"command_line\":[],\"settings\":$settings,\"request\":${3:-null}}}}"
}

deployment_creates_the_read_only_login() {
    local home=$WORK/operator/home/admin
    on operator install -d -o admin -m 0700 /home/admin/.ssh
    read_only 0 "" 'ssh-keygen -q -t ed25519 -N "" -f .ssh/id_ed25519'
    install -m 0644 "$HOME_DIR/.ssh/known_hosts" "$home/.ssh"

    make_bucket
    write_file --hosts "${BY_ADDRESS[@]}"
    add_bucket_to_file credential:s3
    edit "s/^\[deploy\]/[server]\nflags.discovery-password = \"$CANARY\"\n\n&/"
    printf '\n[[clients]]\nname = "web"\nwrite = ["/web/"]\n' >>"$HOME_DIR/cluster.toml"
    operate 0 "" "provision deploy cluster.toml"
    propose
    plan_read_only 1 "add your public key to cluster.read_only_keys"

    edit "s|^\[cluster\]|&\nread_only_keys = [\"$(cat "$home/.ssh/id_ed25519.pub")\"]|"
    operate 0 "" "provision deploy cluster.toml"
    [[ $OUTPUT != *restart* ]] || fail "the login has cost a restart: $OUTPUT"
    propose
    expect 0 "" db-2 touch /etc/holdfast/defrag.disabled
    plan_read_only 4 "db-2: /etc/holdfast/defrag.disabled" --strict
    expect 0 "" db-2 rm /etc/holdfast/defrag.disabled
    plan_read_only 0 "In sync" --strict
    said "whether the hosts have this file's secret in server.flags.discovery-password"
    read_only 0 Healthy "provision status --cluster cluster.toml --read-only"
}

# same_plan CODE SED-ARGUMENT...: the read-only plan has the verdict and the steps of the plan with sudo.
same_plan() {
    local full
    propose "${@:2}"
    cp "$WORK/operator/home/admin/cluster.toml" "$HOME_DIR/proposed.toml"
    operate "$1" "" "provision deploy proposed.toml --plan"
    full=$(grep -E '^(pending|error)' <<<"$OUTPUT" | grep -v 'certificate for' | sed s/proposed.toml/cluster.toml/g)
    plan_read_only "$1" ""
    diff <(echo "$full") <(grep -E '^(pending|error)' <<<"$OUTPUT") || fail "the two plans differ"
}

read_only_plan_agrees_with_the_full_one() {
    same_plan 4 -e 's/^# quota = .*/quota = "1GiB"/' -e 's/^\[deploy\]/[defrag]\nenabled = true\non_calendar = "Mon 01:00 UTC"\n\n&/'
    same_plan 4 -e 's/^\[deploy\]/[timing]\nelection = "3s"\n\n&/'
    same_plan 4 -e 's|^write = .*|write = ["/web/", "/more/"]|'
    same_plan 4 -e 's/^\[deploy\]/[listen]\nmetrics = ["http:\/\/127.0.0.1:2381"]\n\n&/'
    said "whether it can take the new listen.metrics"
    same_plan 2 -e 's/^\[preflight\]/&\nrequire = ["disk.scheduler"]/'
    same_plan 8 -e '/^\[\[clients\]\]/,$d'
}

read_only_plan_says_what_it_cannot_check() {
    propose -e "\$a [[hosts]]\nname = \"db-4\"\naddress = \"$(address db-4)\""
    plan_read_only 4 "db-4: add this host, of which nothing is checked"
    propose -e 's/^packages = .*/packages = ["new.deb"]/'
    plan_read_only 4 "install the new deploy.packages, of which nothing is checked"

    # A package whose provision would leave a trace.
    dpkg-deb --raw-extract "$HOME_DIR"/holdfast_*.deb "$WORK/hostile"
    printf '#!/bin/sh\ntouch /etc/hostile\n' >"$WORK/hostile/usr/bin/provision"
    (cd "$WORK/hostile" && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
    (umask 022 && dpkg-deb -Zzstd -z1 --build "$WORK/hostile" "$WORK/operator/home/admin/new.deb" >/dev/null)
    rm -r "$WORK/hostile"
    plan_read_only 4 "This login cannot run it"
    expect 0 "" db-1 sh -c '! ls -d /etc/hostile /var/cache/holdfast-deploy.*'
}

read_only_login_changes_nothing_and_reads_no_secret() {
    local before login name
    login=holdfast-plan@$(address db-1)
    write_lines db-1 /etc/systemd/system/holdfast.service.d/own.conf '[Service]' "Environment=AWS_SECRET_ACCESS_KEY=$CANARY"
    write_lines db-1 /etc/holdfast/provision.d/own.toml "# $CANARY" "server.flags.discovery-password = \"other-$CANARY\""
    on db-1 sh -c "echo $CANARY >/root/secret && systemctl daemon-reload"
    before=$(fingerprint)

    propose
    read_only 8 "serves only" "ssh $login id -u"
    read_only 255 "" "ssh -o ExitOnForwardFailure=yes -W 127.0.0.1:2381 $login </dev/null"
    read_only 3 "" "provision deploy cluster.toml --read-only"
    for name in Change Sign CreateBackup ListBucket Check ExportAuthority ExportSecret; do
        query "cannot send the request $name" "$(request_query "$name")"
    done
    for name in /root/secret /etc/holdfast/holdfast.env /etc/holdfast/pki/ca.key /etc/credstore/s3; do
        query "cannot read $name" "{\"File\":\"$name\"}"
    done
    query "cannot read the query" '{"Script":"id"}'
    query '"Ok"' '{"File":"/etc/holdfast/applied.toml"}'
    query '"Ok"' '{"File":"/var/lib/provision/deployments.json"}'
    query observation '{"Status":{"is_json":true}}'
    query '"Ok"' '{"Status":{"is_json":false}}'
    query '"result":{"Ok"' "$(request_query PreviewChecks "profile = 'prod'" '{"settings_only":false,"quota":"Raised"}')"
    for name in Inspect Plan FindDrift; do
        query '"result":{"Ok"' "$(request_query "$name")"
        query '"result":{"Ok"' "$(request_query "$name" "tls.dir = '/root'\\nserver.flags.client-crl-file = '/root/secret'")"
        [[ $OUTPUT != *'/root'* ]] || fail "the host has used a path of the query: $OUTPUT"
    done

    diff <(echo "$before") <(fingerprint) || fail "the read-only login has changed a host"

    write_lines db-1 /etc/holdfast/provision.d/own.toml "server.flags.discovery-password = $CANARY"
    query own.toml "$(request_query Inspect "log.level = 'warn'")"
    query own.toml '{"Status":{"is_json":true}}'
    on db-1 sh -c 'rm /etc/systemd/system/holdfast.service.d/own.conf /etc/holdfast/provision.d/own.toml && systemctl daemon-reload'
}

read_only_login_survives_a_reboot_and_can_be_revoked() {
    on db-2 systemctl reboot || true
    wait_for_reboot db-2
    propose
    wait_for "In sync" operator runuser --login admin --command "provision deploy cluster.toml --plan --read-only --strict"

    edit '/^read_only_keys/d'
    operate 0 "" "provision deploy cluster.toml --allow undo:2"
    plan_read_only 1 "the read-only login was refused"
    expect 0 "" db-1 sh -c '! ls /run/holdfast-plan.sock /etc/systemd/system/holdfast-plan.*'
}
