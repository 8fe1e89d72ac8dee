# shellcheck shell=bash
# The scenarios of deploy/chains that run the files and the jobs of docs/guides/teams.md. Developers commit in repository/.
# Each job has a fresh clone. The jobs that only read run as the user admin, whose key gives no other access.

chain pipeline \
    jobs_create_both_environments_without_keys \
    "change_and_its_revert_need_no_flag jobs_create_both_environments_without_keys" \
    "old_job_that_is_run_again_is_refused change_and_its_revert_need_no_flag" \
    "new_host_and_application_give_the_job_no_keys jobs_create_both_environments_without_keys" \
    "advice_on_a_deployed_host_names_the_file jobs_create_both_environments_without_keys"

# guide_block KIND NAME: the block after `<!-- KIND: NAME -->`.
guide_block() {
    sed -n "\|^<!-- $1: $2 -->\$|,/^\`\`\`\$/{/^[<\`]/d;p}" "$TOP/docs/guides/teams.md" | grep '' || fail "the guide has no $1 $2"
}

# commit COMMAND-LINE: changes the repository.
commit() {
    operate 0 "" "cd repository && $1 && git add --all && git commit --quiet --message=change"
}

# job CODE WORDS NAME CLUSTER [COMMAND-LINE]: runs the guide's job in a fresh clone, after the command line.
job() {
    local user=admin home=/home/admin
    [ "$3" != merge ] || user=root home=/root
    rm -rf "$WORK/operator/srv/job"
    guide_block steps "$3" >"$WORK/operator/srv/steps"
    chmod a+r "$WORK/operator/srv/steps"
    on operator sh -ec "git clone --quiet file:///root/repository /srv/job && cd /srv/job && ${5:-true} && chown -R $user ."
    operate "$1" "$2" "cd /srv/job && setpriv --reuid=$user --regid=users --init-groups env HOME=$home CLUSTER=$4 sh -e ../steps"
    ! grep -rlE --exclude=holdfast.deb 'PRIVATE KEY|BEGIN CERTIFICATE' "$WORK/operator/srv/job" || fail "the job $3 has got keys or certificates"
}

has_quota() {
    local node
    for node in "${@:2}"; do
        expect 0 "\"dbSizeQuota\":$(($1 << 20))" "$node" holdfast status -w json
    done
}

jobs_create_both_environments_without_keys() {
    local repository=$HOME_DIR/repository name cluster
    reinstall db-4
    on operator sh -ec 'install -d -o admin -m 0700 ~admin/.ssh && install -o admin /root/.ssh/known_hosts ~admin/.ssh
        setpriv --reuid=admin ssh-keygen -q -t ed25519 -N "" -C ci -f ~admin/.ssh/id_ed25519
        git config --system user.name Ann && git config --system user.email ann@example.org && chmod a+r /etc/gitconfig
        git init --quiet --initial-branch=main /root/repository'
    mkdir "$repository/store"
    for name in {common,staging,production,store/image}.toml .gitignore; do
        guide_block file "$name" >"$repository/$name"
    done
    sed -i -e "s|ssh-ed25519 [^\"]*|$(cat "$WORK/operator/home/admin/.ssh/id_ed25519.pub")|" \
        -e "1a preflight.skip = $(skipped_checks)\nrolling.pause = \"1s\"" "$repository/common.toml"
    commit true

    for cluster in staging production; do
        job 8 "cannot tell a new cluster" merge "$cluster" "cp /root/holdfast_*.deb holdfast.deb"
        job 0 "This machine got no keys" merge "$cluster" "cp /root/holdfast_*.deb holdfast.deb &&
            sed -i 's/--no-credentials/& --recreate/' ../steps"
        job 0 "In sync" nightly "$cluster"
    done
    has_quota 1024 db-{1..4}
}

change_and_its_revert_need_no_flag() {
    commit "sed -i s/1GiB/2GiB/ common.toml && echo 'storage.quota = \"512MiB\"' >>staging.toml"
    job 0 '"1GiB" -> "512MiB"' pull-request staging
    job 0 "" pull-request production
    matches_example teams.md pull-request
    job 4 "" nightly production
    job 0 "is healthy" merge staging
    job 0 "is healthy" merge production
    has_quota 512 db-4
    has_quota 2048 "${NODES[@]}"

    operate 0 "" "cd repository && git revert --no-edit HEAD"
    job 1 "git fetch --unshallow" pull-request production "git fetch --quiet --depth=1"
    operate 8 "safe.directory" "provision deploy /srv/job/production.toml --plan"
    operate 8 "git is not installed" "mv /usr/bin/git /root && (provision deploy repository/production.toml --plan; status=\$?
        mv /root/git /usr/bin; exit \$status)"
    operate 0 "has changes that are not deployed" "provision status --cluster repository/production.toml"
    job 0 "this file reverts" pull-request production
    job 0 "is healthy" merge staging
    job 0 "is healthy" merge production
    matches_example teams.md revert
    has_quota 1024 db-{1..4}
    job 0 "In sync" nightly production
}

old_job_that_is_run_again_is_refused() {
    job 1 "does not descend" pull-request production "git checkout --quiet HEAD~"
    job 8 "" merge production "git checkout --quiet HEAD~"
    matches_example teams.md stale-file
    operate 0 "is outdated" "provision status --cluster /srv/job/production.toml"
    has_quota 1024 "${NODES[@]}"
}

new_host_and_application_give_the_job_no_keys() {
    reinstall db-5
    commit "printf '[[clients]]\nname = \"dns\"\nwrite = [\"/dns/\"]\n' >>common.toml &&
        sed -i '/db-3/{p;s/3/5/g}' production.toml"
    # The job's ssh records the responses of the hosts.
    write_lines operator /usr/sbin/ssh '#!/bin/bash' 'exec /usr/bin/ssh "$@" > >(tee -a /root/received)'
    chmod +x "$WORK/operator/usr/sbin/ssh"
    job 0 "add the user dns" merge production "cp /root/holdfast_*.deb holdfast.deb"
    rm "$WORK/operator/usr/sbin/ssh"
    grep -q 'BEGIN CERTIFICATE' "$HOME_DIR/received" || fail "the responses of the hosts were not recorded"
    ! grep -q 'PRIVATE KEY' "$HOME_DIR/received" || fail "a host has sent a key to the job"
    cmp "$WORK"/db-{1,5}/etc/holdfast/pki/authority/ca.key || fail "the new host lacks the CA's key"

    guide_block steps operator >"$HOME_DIR/steps"
    operate 0 "Issued new client certificates" "cd repository && bash -e ../steps"
    with_files /root/repository/production.secrets/clients/dns 0 OK "holdfast put /dns/a 1"
    [ -s "$HOME_DIR/repository/production.secrets/ca.key" ] || fail "the operator has no copy of the CA"

    operate 0 "" "cd repository && git revert --no-edit HEAD"
    job 8 "--remove db-5" merge production
    job 8 "--allow revoke:dns" merge production "git checkout --quiet HEAD~ production.toml"
    operate 0 "" "cd repository && git reset --quiet --hard HEAD~"
}

advice_on_a_deployed_host_names_the_file() {
    local move="move that edit into the cluster's file production.toml: provision deploy production.toml"
    expect 0 "provision deploy production.toml" db-2 provision explain storage.quota
    on db-2 sed -i s/1GiB/3GiB/ /etc/holdfast/provision.toml
    expect 4 "$move" db-2 provision status
    expect 4 "this host is deployed from production.toml" db-2 provision plan
    operate 4 "$move" "cd repository && provision status --cluster production.toml"
    operate 0 "is healthy" "cd repository && provision deploy production.toml --overwrite-drift"
    operate 0 "set storage.quota in production.toml" "cat repository/production.monitoring/alerts.yml"
}
