# Scenarios of hosts/adopt, to be sourced: an etcd whose installer runs again, the runbooks for that etcd, and
# other etcd processes on the same host.
# shellcheck disable=SC2046 # etcd_flags prints several words

# etcd_flags N: the name, the directory and the addresses of a further etcd.
etcd_flags() {
    local client=http://127.0.0.1:2${1}379 peer=http://127.0.0.1:2${1}380
    echo "--name=n$1 --data-dir=/srv/n$1 --listen-client-urls=$client --advertise-client-urls=$client" \
        "--listen-peer-urls=$peer --initial-advertise-peer-urls=$peer"
}

# The steps that Ansible roles for etcd take in every run. The binary is not named etcd.
run_installer() {
    inside install -m 0755 /opt/etcd-3.7/etcd /usr/local/bin/dcs
    put_file /etc/dcs.env ETCD_NAME=n0 ETCD_DATA_DIR=/srv/dcs/data
    put_file /etc/systemd/system/dcs.service '[Service]' Type=notify User=etcd 'EnvironmentFile=-/etc/%p.env' \
        ExecStart=/usr/local/bin/dcs Restart=always '[Install]' WantedBy=multi-user.target
    inside sh -c 'mkdir -p /srv/dcs/data && chown -R etcd:etcd /srv/dcs && chmod 0700 /srv/dcs /srv/dcs/data'
    expect 0 "" -- sh -c 'systemctl daemon-reload && systemctl unmask dcs && systemctl enable dcs && systemctl start dcs'
}

# wait_for_claim DIR: the member serves again after a change of the owner.
wait_for_claim() {
    wait_for holdfast -- stat -c %U "$1"
    wait_for_state active -- holdfast.service
    wait_for OK -- holdfast put claimed yes
}

expect_protected_member() {
    run_installer
    wait_for_claim /srv/dcs/data
    get -- before "written by etcd"
    expect 0 "MainPID=0" -- systemctl show --property=MainPID dcs
    # Ansible stops only a unit that is active.
    wait_for_state active -- dcs
    expect 4 "Operation refused" -- systemctl stop dcs
    expect 4 "Operation refused" -- systemctl restart dcs
    expect 0 "nothing to do" -- provision plan
}

one_start_setting_is_refused() {
    prepare_host
    run_installer
    put -- before "written by etcd"
    inside sh -c 'echo ETCD_FORCE_NEW_CLUSTER=1 >>/etc/dcs.env'
    expect 8 "ETCD_FORCE_NEW_CLUSTER) is set in /etc/dcs.env" -- provision adopt --yes
    inside systemctl restart dcs
    run_installer
    expect 8 "is set in the running etcd" -- provision adopt --yes
    inside systemctl restart dcs
}

shared_and_linked_directories_are_refused() {
    inside sh -c 'mkdir /srv/dcs/data/nested && ln -s /srv/dcs/data/nested /srv/n4'
    inside systemd-run --quiet --unit=nested --service-type=notify /opt/etcd-3.7/etcd $(etcd_flags 4) \
        --initial-cluster=n4=http://127.0.0.1:24380
    expect 8 "is inside its directory" -- provision adopt --yes
    expect 8 "/srv/n4 is a symbolic link" -- provision adopt --yes --data-dir /srv/n4
    inside systemctl stop nested
    expect 8 "has other files too (nested)" -- provision adopt --yes
    inside rm -r /srv/dcs/data/nested /srv/n4
}

other_etcds_are_left_alone() {
    inside systemd-run --quiet --unit=events --service-type=notify /opt/etcd-3.7/etcd $(etcd_flags 3) \
        --initial-cluster=n3=http://127.0.0.1:23380
    inside systemd-run --quiet --unit=gateway /opt/etcd-3.7/etcd gateway start --endpoints=127.0.0.1:2379
    expect 4 'name = "n3"' -- provision adopt --plan --data-dir /srv/n3
    expect 3 "no etcd runs on /srv/none" -- provision adopt --plan --data-dir /srv/none
    # `deploy` for a member with other ports and data.
    expect_response '"etcd_config":null' -- Inspect null \
        '{"Sent": "listen.client = [\"https://127.0.0.1:25379\"]\nlisten.peer = [\"https://127.0.0.1:25380\"]"}'
    expect_response '"etcd_data_dir":"/srv/dcs/data"' -- Inspect null

    expect 0 "left alone: /srv/n3" -- provision adopt --yes --overwrite-drift
    expect_response '"etcd_config":null' -- Inspect null
    expect 8 "cannot have a second one" -- provision adopt --yes
    expect 0 "Nothing changed" -- provision adopt --data-dir /srv/dcs/data
    inside systemctl stop holdfast
    expect 8 "cannot have a second one" -- provision adopt --yes --data-dir /srv/n3
    inside systemctl start holdfast
    expect 0 $'active\nactive' -- sh -c 'systemctl is-active events && systemctl is-active gateway'
    inside systemctl stop events gateway
}

member_survives_its_installer() {
    expect_protected_member
    # Neither the installer nor the hook starts a member that the operator has stopped.
    inside sh -c 'chown etcd /srv/dcs/data && systemctl stop holdfast'
    run_installer
    expect 3 "" -- systemctl is-active holdfast

    inside systemctl disable --quiet dcs
    inside systemctl reboot || true
    wait_for_reboot --
    wait_for_claim /srv/dcs/data
    wait_for_state active -- dcs
}

runbook_fails_for_etcd_and_works_for_holdfast() {
    local restore='holdfast snapshot restore /srv/backup.db --name n0 --initial-cluster n0=http://localhost:2380'
    local runbook="systemctl stop \$0; rm -r /srv/dcs/data; $restore --data-dir /srv/dcs/data; systemctl start \$0"
    put -- state saved
    expect 0 "" -- holdfast snapshot save /srv/backup.db
    put -- state later
    expect 4 "Operation refused" -- sh -ec "$runbook" dcs
    get -- state later
    expect 0 "" -- sh -ec "$runbook" holdfast
    get -- state saved

    # If the runbook ignores the refusal, the member serves neither the old data nor a restore that may be incomplete.
    put -- state later
    expect 0 "" -- sh -ec "$restore --data-dir /srv/dcs/new; cd /srv/dcs; mv data old; mv new data"
    wait_for_state failed -- holdfast.service
    expect 0 root -- stat -c %U /srv/dcs/data
    expect 0 "" -- systemctl start holdfast
    get -- state saved
}

way_back_checks_the_present_settings() {
    inside sh -c 'echo ETCD_FORCE_NEW_CLUSTER=true >>/etc/dcs.env'
    expect 8 "is set in /etc/dcs.env" -- provision adopt --back --yes
    put_file /etc/dcs.env ETCD_NAME=n0 ETCD_DATA_DIR=/srv/dcs/empty
    expect 9 "does not run on the data in /srv/dcs/data" -- provision adopt --back --yes
    expect_protected_member
    expect 0 "runs etcd 3.7" -- provision adopt --back --yes
    expect 0 "" -- systemctl restart dcs
    expect 0 "" -- test -e /etc/systemd/system/multi-user.target.wants/dcs.service
    expect 1 "" -- test -e /etc/systemd/system/holdfast.service.d/10-adopted.conf
    get -- before "written by etcd"
}

changed_members_fail_the_step() {
    local n members=n0=http://localhost:2380
    for n in 1 2; do
        members+=,n$n=http://127.0.0.1:2${n}380
        wait_for "added" -- holdfast member add "n$n" "--peer-urls=http://127.0.0.1:2${n}380"
        inside systemd-run --quiet "--unit=member-$n" --service-type=notify /opt/etcd-3.7/etcd $(etcd_flags "$n") \
            "--initial-cluster=$members" --initial-cluster-state=existing
    done
    expect 0 "runs holdfast" -- provision adopt --yes --overwrite-drift --pause 1s
    # No search of the files finds a flag that is computed.
    put_file /etc/systemd/system/dcs.service.d/force.conf '[Service]' Environment=KIND=new ExecStart= \
        'ExecStart=/usr/local/bin/dcs --force-${KIND}-cluster'
    expect 7 "the list of members has changed" -- provision adopt --back --yes --pause 1s
}
