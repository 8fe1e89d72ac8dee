# Shared functions of the container tests, to be sourced: they create trees of Debian and Ubuntu, boot containers with
# systemd, and check the output of commands. A test with a single host calls it `--`.
#
# The hosts are hardened like those in production: every session has umask 027, and the user admin works through sudo.

# For the files that stand for the distribution's.
umask 022

# The release in the containers: bookworm and trixie are Debian 12 and 13, jammy and noble Ubuntu 22.04 and 24.04. By
# default that of this host, because binaries built here need its C library or a newer one.
# shellcheck source=/dev/null
SUITE=${SUITE:-$(. /etc/os-release && echo "${VERSION_CODENAME:-}")}
case $SUITE in
bookworm | trixie | jammy | noble) ;;
*) SUITE=bookworm ;;
esac
UBUNTU=http://archive.ubuntu.com/ubuntu
# The package with the keys that sign Ubuntu's releases, and its checksum: Debian 12 has no such package.
UBUNTU_KEYS=pool/main/u/ubuntu-keyring/ubuntu-keyring_2023.11.28.1_all.deb
UBUNTU_KEYS_SHA256=36de43b15853ccae0028e9a767613770c704833f82586f28eb262f0311adb8a8
# mmdebstrap includes apt in a minimal Debian, but not in a minimal Ubuntu.
PACKAGES=systemd,systemd-sysv,dbus,util-linux,sudo,strace,apt
# These are only downloaded, with their dependencies, so that the other tests show that provision needs none of them.
OPTIONAL_PACKAGES=(etcd-server openssh-server needrestart)
DOWNLOADS=/usr/share/test-packages
# Timeouts, many times longer than an idle host needs.
BOOT_SECONDS=180
STATE_SECONDS=180
STOP_SECONDS=120
# The longest commands change three hosts one after the other.
COMMAND_SECONDS=900
TREE_SECONDS=1200
PASSED=0
# The names of the selected scenarios, each between spaces. Empty selects all.
SELECTED=
# The network option for nspawn.
NETWORK_OPTION=--private-network
# The exit code of nspawn when the container reboots.
REBOOT_STATUS=133
# The pids of the shell that runs nspawn and of the first process in the container, by the container's name.
declare -A NSPAWN LEADER

. "$(dirname "${BASH_SOURCE[0]}")/../../../tests/tools/build.bash"
# shellcheck source=provision/tests/lib/os-updates.bash
. "$(dirname "${BASH_SOURCE[0]}")/os-updates.bash"

fail() {
    echo "FAIL: $*" >&2
    local node
    for node in "${!LEADER[@]}"; do
        echo "--- $node" >&2
        on "$node" journalctl --no-pager -o cat -n 30 -u 'holdfast*' >&2 || true
    done
    exit 1
}

# with_timeout SECONDS NAME COMMAND: runs the command with a time limit. It runs in the background, because bash handles
# signals only during `wait`.
with_timeout() {
    local seconds=$1 name=$2 began=$SECONDS status=0
    shift 2
    timeout --kill-after=10 "$seconds" "$@" &
    wait $! || status=$?
    [ "$status" -lt 124 ] || [ $((SECONDS - began)) -lt "$seconds" ] || echo "$name: ended after $seconds s" >&2
    return "$status"
}

ok() {
    echo "ok: $*"
    PASSED=$((PASSED + 1))
}

# select_scenarios: parses SCENARIO, a list of names separated by commas or spaces; `list` prints the names and exits.
# Each entry of the script's array SCENARIOS is a name, followed by the scenarios whose state it needs.
select_scenarios() {
    local name names=${SCENARIO:-}
    check_scenario_calls
    if [ "$names" = list ]; then
        printf '%s\n' "${SCENARIOS[@]%% *}"
        exit 0
    fi
    for name in ${names//,/ }; do
        select_scenario "$name"
    done
    [ -z "$names" ] || [ -n "$SELECTED" ] || fail "SCENARIO names no scenario"
}

# A script either loops over SCENARIOS, or calls each by name. The second kind would pass although it lacks a call.
check_scenario_calls() {
    local name
    grep -qE '^ *scenario [a-z]' "$0" || return 0
    for name in "${SCENARIOS[@]%% *}"; do
        grep -qw "scenario $name" "$0" || fail "$0 lists the scenario $name, but never calls it"
    done
}

# select_scenario NAME: selects the scenario and, recursively, its prerequisites.
select_scenario() {
    local entry prerequisite
    for entry in "${SCENARIOS[@]}"; do
        [ "${entry%% *}" = "$1" ] || continue
        SELECTED+=" $1 "
        for prerequisite in ${entry#"$1"}; do
            select_scenario "$prerequisite"
        done
        return 0
    done
    fail "there is no scenario $1; SCENARIO=list prints the names"
}

is_selected() {
    [[ -z "$SELECTED" || "$SELECTED" == *" $1 "* ]]
}

# scenario NAME [ARGUMENT...]: calls the function NAME if it is selected. Do not use it as a condition, because that
# disables `set -e` within the function.
scenario() {
    if is_selected "$1"; then
        local scenario_began=$SECONDS
        "$@"
        echo "passed: $* ($((SECONDS - scenario_began)) s)"
    fi
}

# require [PROGRAM PACKAGE]...: checks for the programs that all tests need, and for additional ones.
require() {
    [ "$(id -u)" = 0 ] || fail "this test makes containers and must run as root"
    set -- mmdebstrap mmdebstrap systemd-nspawn systemd-container nsenter util-linux "$@"
    while [ $# -gt 0 ]; do
        command -v "$1" >/dev/null || fail "$1 is missing; install the Debian package $2"
        shift 2
    done
}

# ubuntu_keyring DIR: a file with the keys of Ubuntu.
ubuntu_keyring() {
    local package=$1/ubuntu-keyring.deb
    [ -s "$package" ] || curl --fail --silent --show-error --location --max-time 60 --output "$package" \
        "$UBUNTU/$UBUNTU_KEYS" || fail "the keys of Ubuntu cannot be fetched"
    sha256sum --quiet --check <<<"$UBUNTU_KEYS_SHA256  $package" >&2 || fail "$package has the wrong checksum"
    dpkg-deb --fsys-tarfile "$package" | tar -xO ./usr/share/keyrings/ubuntu-archive-keyring.gpg >"$1/ubuntu.gpg"
    echo "$1/ubuntu.gpg"
}

# make_tar: the system of all containers, which is cached. Its name changes with the lists of packages.
make_tar() {
    local folder=$TOP/target/container mirror options=() line package
    TAR=$folder/container-$SUITE-$(sha256sum <<<"$PACKAGES ${OPTIONAL_PACKAGES[*]}" | cut -c -8).tar
    mkdir -p "$folder"
    # The lock makes parallel tests build it only once.
    exec 9>"$TAR.lock"
    flock 9
    if [ -s "$TAR" ]; then
        exec 9>&-
        return 0
    fi
    case $SUITE in
    jammy | noble)
        mirror=$UBUNTU
        options=("--components=main,universe" "--keyring=$(ubuntu_keyring "$folder")")
        ;;
    *)
        mirror=$("$TOP/packaging/tools/debian-mirror")
        # On Ubuntu, apt knows no keys of Debian.
        options=("--keyring=/usr/share/keyrings/debian-archive-keyring.gpg")
        ;;
    esac
    while read -r line; do
        options+=("--aptopt=$line")
    done < <(apt-config dump | grep -E '^Acquire::(https?::Proxy|Check-)' | grep -v '""' || true)
    for package in "${OPTIONAL_PACKAGES[@]}"; do
        options+=("--customize-hook=mkdir -p \"\$1$DOWNLOADS/$package/partial\" && APT_CONFIG=\$MMDEBSTRAP_APT_CONFIG \
            apt-get install --yes --download-only -o \"Dir::Cache::archives=\$1$DOWNLOADS/$package\" $package")
    done
    echo "making a container's tree from $mirror (a minute or two)"
    with_timeout "$TREE_SECONDS" mmdebstrap \
        mmdebstrap --variant=minbase --mode=root --format=tar --include="$PACKAGES" \
        "${options[@]}" "$SUITE" "$TAR.part" "$mirror" >"$TAR.log" 2>&1 ||
        { tail -n 20 "$TAR.log" >&2; fail "mmdebstrap failed"; }
    mv "$TAR.part" "$TAR"
    exec 9>&-
}

# run_in_memory ARGUMENT...: restarts the script in a mount namespace, in which its work directory is a tmpfs. On a shared
# disk, the benchmark of each new host takes ten seconds, and stalls the members of all other tests.
run_in_memory() {
    require unshare util-linux
    [ -n "${WORK_IN_MEMORY:-}" ] || WORK_IN_MEMORY=yes exec unshare --mount --propagation private "$0" "$@"
}

# make_packages PROVISION HOLDFAST DIR [FORMAT]: the files in RELEASE_DIR if that is set, or else new packages of these
# binaries. These are not compressed, which saves time.
make_packages() {
    mkdir -p "$3"
    if [ -n "${RELEASE_DIR:-}" ]; then
        cp "$RELEASE_DIR"/* "$3"
    else
        DPKG_DEB_COMPRESSOR_TYPE=none GZIP=-1 "$1" package --format "${4:-deb}" --provision "$1" --holdfast "$2" --out "$3" >/dev/null
    fi
}

# A temporary directory that is removed after the test.
make_work_dir() {
    WORK=$(mktemp -d /var/tmp/provision-container.XXXXXX)
    trap clean_up EXIT
    # The size is only a limit, high enough for the check disk.free.
    [ -z "${WORK_IN_MEMORY:-}" ] || mount -t tmpfs -o size=64g,mode=0700 tmpfs "$WORK"
}

# make_template [PACKAGE...]: the tree that all hosts of this test are copies of, with some of OPTIONAL_PACKAGES.
make_template() {
    local package
    TEMPLATE=$WORK/template
    mkdir "$TEMPLATE"
    tar -C "$TEMPLATE" --xattrs -xf "$TAR"
    install -m 0755 <(printf '#!/bin/sh\nexit 101\n') "$TEMPLATE/usr/sbin/policy-rc.d"
    for package; do
        in_template sh -c 'dpkg --force-unsafe-io --force-depends --install "$0"/*.deb' "$DOWNLOADS/$package"
    done
    rm -f "$TEMPLATE/usr/sbin/policy-rc.d" "$TEMPLATE/etc/resolv.conf"
    : >"$TEMPLATE/etc/resolv.conf"
    : >"$TEMPLATE/etc/fstab"
    : >"$TEMPLATE/etc/machine-id"
    # Some containers have no network, so this unit would time out.
    ln -s /dev/null "$TEMPLATE/etc/systemd/system/systemd-networkd-wait-online.service"
    in_template useradd --create-home --shell /bin/bash --gid users admin
    echo 'admin ALL=(ALL) NOPASSWD: ALL' >"$TEMPLATE/etc/sudoers.d/admin"
    # With use_pty, sudo would take over the terminal in which the test runs.
    echo 'Defaults umask=0027, !use_pty' >"$TEMPLATE/etc/sudoers.d/defaults"
    echo 'umask 027' >"$TEMPLATE/home/admin/.bashrc"
}

in_template() {
    env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive chroot "$TEMPLATE" "$@" \
        >"$WORK/template.log" 2>&1 || fail "$* failed: $(cat "$WORK/template.log")"
}

# make_tree NAME: the tree of a host in $WORK/NAME. Files below /usr are hard links: replace them, never edit them.
make_tree() {
    local tree=$WORK/$1
    mkdir "$tree"
    cp --archive --link "$TEMPLATE/usr" "$tree"
    find "$TEMPLATE" -mindepth 1 -maxdepth 1 -not -name usr -exec cp --archive --target-directory "$tree" {} +
    echo "$1" >"$tree/etc/hostname"
    printf '127.0.0.1 localhost\n127.0.1.1 %s\n' "$1" >"$tree/etc/hosts"
}

# make_host [PACKAGE...]: prepares a test with a single host.
# shellcheck disable=SC2120 # Most tests need no packages.
make_host() {
    require chroot coreutils
    make_work_dir
    make_tar
    make_template "$@"
    make_tree container
    # shellcheck disable=SC2034 # for the tests
    TREE=$WORK/container
}

boot_host() {
    boot container
    wait_until_running container
}

# boot NODE [OPTION...]: starts the container. After a reboot it starts again and is connected to the network.
boot() {
    local node=$1 nspawn status
    (
        run_nspawn "$@" &
        nspawn=$!
        while wait "$nspawn" && status=0 || status=$?; [ "$status" = "$REBOOT_STATUS" ]; do
            run_nspawn "$@" &
            nspawn=$!
            until find_leader "$node" "$nspawn" && connect "$node"; do
                kill -0 "$nspawn" || break
                sleep 0.2
            done
        done
    ) >"$WORK/$node.console" 2>&1 &
    NSPAWN[$node]=$!
    # Otherwise bash prints the whole subshell when it is killed.
    disown
}

# run_nspawn NODE [OPTION...]: replaces this shell with nspawn, without systemd on this host: with its own cgroups and a
# new directory for its mounts.
run_nspawn() {
    local node=$1 group hierarchy
    shift
    disconnect "$node"
    for hierarchy in systemd unified ''; do
        group=/sys/fs/cgroup/$hierarchy/${WORK##*/}-$node
        [ -e "/sys/fs/cgroup/$hierarchy/cgroup.procs" ] || continue
        # The cgroup of an earlier boot may accept no processes, because it has children.
        find "$group" -depth -type d -delete 2>/dev/null || true
        mkdir -p "$group"
        echo "$BASHPID" >"$group/cgroup.procs" 2>/dev/null || true
    done
    exec unshare --mount --propagation private sh -c '
        mkdir -p /run/systemd/nspawn && mount -t tmpfs tmpfs /run/systemd/nspawn
        exec systemd-nspawn --quiet --register=no --keep-unit --link-journal=no --console=passive "$@" --boot' sh \
        --machine="$node" --directory="$WORK/$node" "$NETWORK_OPTION" "$@"
}

# wait_for_reboot NODE: waits until the container has rebooted since the last wait for it, and runs. The reboot may
# already be over.
wait_for_reboot() {
    local node=${1/#--/container} deadline=$((SECONDS + BOOT_SECONDS))
    while [ "$(current_leader "$node")" = "${LEADER[$node]}" ]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$node did not reboot within $BOOT_SECONDS s"
        sleep 0.2
    done
    wait_until_running "$node"
}

# current_leader NODE: the container's PID 1, also if it has rebooted since LEADER was set.
current_leader() {
    if [ -e "/proc/${LEADER[$1]}" ] || ! leader "${NSPAWN[$1]}"; then
        echo "${LEADER[$1]}"
    fi
}

wait_until_running() {
    local node=$1 deadline=$((SECONDS + BOOT_SECONDS)) COMMAND_SECONDS=$BOOT_SECONDS
    # Connect the network during the boot, because a booting member waits for the others.
    until find_leader "$node" "${NSPAWN[$node]}" && connect "$node" 2>/dev/null &&
        [ "$(on "$node" systemctl is-system-running --wait 2>/dev/null || true)" = running ]; do
        kill -0 "${NSPAWN[$node]}" 2>/dev/null || { tail -n 40 "$WORK/$node.console" >&2; fail "container $node ended"; }
        [ "$SECONDS" -lt "$deadline" ] ||
            fail "$node is not running after $BOOT_SECONDS s: $(on "$node" systemctl --no-pager --failed || true)"
        sleep 0.5
    done
    ok "container $node runs"
}

# Overridden by tests whose containers have a network.
connect() {
    :
}

disconnect() {
    :
}

# find_leader NODE NSPAWN-PID: updates LEADER, if the container has started.
find_leader() {
    local pid
    pid=$(leader "$2") && LEADER[$1]=$pid
}

# The container's PID 1: the child of nspawn with the name systemd.
leader() {
    local pid name
    for pid in $(descendants "$1"); do
        if read -r name 2>/dev/null <"/proc/$pid/comm" && [ "$name" = systemd ]; then
            echo "$pid"
            return
        fi
    done
    return 1
}

# Uses only builtins, because loops poll it.
descendants() {
    local file pid children
    for file in "/proc/$1/task/"*/children; do
        children=()
        read -r -a children 2>/dev/null <"$file" || true
        for pid in "${children[@]}"; do
            echo "$pid"
            descendants "$pid"
        done
    done
}

# on NODE COMMAND: runs the command in the container with umask 027. The user admin runs our programs and dpkg through
# sudo; other commands prepare or inspect the host, directly as root.
#
# The shell that waits for the command is outside the container. If nsenter itself waited, both would hang when systemd
# shuts the container down: systemd first stops all processes with SIGSTOP, and nsenter stops together with its child.
on() {
    local node=${1/#--/container} sudo=()
    shift
    case $1 in
    provision | holdfast | dpkg) sudo=(setpriv --reuid=admin --regid=users --init-groups sudo --non-interactive) ;;
    esac
    with_timeout "$COMMAND_SECONDS" "$node: $*" nsenter --target "$(current_leader "$node")" --all --no-fork \
        sh -c 'umask 027; "$@"; exit $?' sh env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C "${sudo[@]}" "$@"
}

# in_network NODE COMMAND: runs a program of this host in the container's network.
in_network() {
    local node=${1/#--/container}
    shift
    with_timeout "$COMMAND_SECONDS" "$node's network: $*" nsenter --target "$(current_leader "$node")" --net "$@"
}

inside() {
    on -- "$@"
}

# put_file PATH LINE...
put_file() {
    inside sh -c 'mkdir -p "${0%/*}" && printf "%s\n" "$@" >"$0"' "$@"
}

# write_lines NODE PATH LINE...
write_lines() {
    install -D -m 0644 <(printf '%s\n' "${@:3}") "$WORK/$1$2"
}

faketime_library() {
    compgen -G '/usr/lib/*/faketime/libfaketimeMT.so.1' || fail "install the Debian package libfaketime"
}

# shift_clock NODE OFFSET: containers share the kernel's clock, so the units and the commands under sudo get a fake one.
shift_clock() {
    local variables=(LD_PRELOAD=/usr/lib/libfaketimeMT.so.1 FAKETIME_{NO_CACHE,DONT_FAKE_MONOTONIC,DISABLE_SHM}'=1')
    install "$(faketime_library)" "$WORK/$1/usr/lib"
    set_clock "$1" "$2"
    write_lines "$1" /etc/sudo.env "${variables[@]}"
    write_lines "$1" /etc/sudoers.d/clock 'Defaults env_file=/etc/sudo.env'
    write_lines "$1" /etc/systemd/system.conf.d/clock.conf '[Manager]' "DefaultEnvironment=${variables[*]}"
    on "$1" systemctl set-environment "${variables[@]}"
    on "$1" systemctl restart holdfast 'holdfast-archive*'
}

set_clock() {
    echo "$2" >"$WORK/$1/etc/faketimerc"
}

# Shuts a container down with a signal to systemd, like a power button.
power_off() {
    kill -s SIGRTMIN+4 "$(current_leader "$1")" 2>/dev/null || true
}

wait_until_stopped() {
    local deadline=$((SECONDS + STOP_SECONDS))
    # A zombie has no exe. A container that a subshell has booted becomes one, unless PID 1 reaps orphans.
    while [ -e "/proc/${NSPAWN[$1]}/exe" ]; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.2
    done
}

# Kills nspawn and the container's processes, too: they would survive their parents.
kill_container() {
    local node=$1 pids group deadline=$((SECONDS + STOP_SECONDS))
    # If PID 1 dies first, nspawn cleans up, and the container's CPU time counts towards that of the test.
    if [ -n "${LEADER[$node]:-}" ] && find_leader "$node" "${NSPAWN[$node]}"; then
        kill -9 "${LEADER[$node]}" 2>/dev/null || true
        wait_until_stopped "$node" || true
    fi
    mapfile -t pids < <(descendants "${NSPAWN[$node]}")
    kill -9 "${NSPAWN[$node]}" "${pids[@]}" 2>/dev/null || true
    # A cgroup can be removed once its processes have exited. From then on nothing writes to the tree.
    for group in /sys/fs/cgroup/{systemd/,unified/,}"${WORK##*/}-$node"; do
        while [ -d "$group" ] && [ "$SECONDS" -lt "$deadline" ]; do
            find "$group" -depth -type d -delete 2>/dev/null || sleep 0.1
        done
    done
    # The pids may be reused.
    unset "LEADER[$node]" "NSPAWN[$node]"
}

# Runs at every exit: success, failure or signal.
clean_up() {
    local node
    for node in "${!NSPAWN[@]}"; do
        kill_container "$node"
    done
    [ -z "${WORK_IN_MEMORY:-}" ] || umount --lazy "$WORK"
    rm -rf "$WORK"
}

# expect CODE WORDS NODE COMMAND: runs the command there, and checks its exit code and output.
expect() {
    local code=$1 words=$2 node=${3/#--/container} output status=0
    shift 3
    output=$(on "$node" "$@" 2>&1) || status=$?
    [ "$status" = "$code" ] || fail "$node: $* ended with $status instead of $code:"$'\n'"$output"
    [[ "$output" == *"$words"* ]] || fail "$node: $* did not say '$words':"$'\n'"$output"
    ok "$node: $* ended with $code${words:+ and said '$words'}"
}

# expect_response WORDS NODE NAME REQUEST [SETTINGS]: sends a request as a command with a cluster's file would. The last two are JSON.
expect_response() {
    local envelope="{\"command_line\":[\"provision\"],\"request\":$4,\"settings\":${5:-\"Edited\"}}"
    expect 0 "$1" "$2" sh -c 'printf %s "$1" | provision request "$(provision --version | sed "s/.* //; s/+.*//")" "$0"' "$3" "$envelope"
}

# expect_refusal_without_data NODE: nothing creates a store on a host that has lost its own, and each refusal
# names the way back.
expect_refusal_without_data() {
    expect 1 "" "$1" systemctl start holdfast.service
    expect 0 "ExecMainStatus=3" "$1" systemctl show --property=ExecMainStatus holdfast.service
    expect 0 failed "$1" systemctl is-failed holdfast.service
    wait_for "If it is lost: provision recover" "$1" journalctl --no-pager -o cat -n 20 -u holdfast.service
    expect 6 "provision recover" "$1" provision status
    expect 8 "provision recover" "$1" provision bootstrap
    expect 1 "" "$1" test -e /var/lib/holdfast/member/snap/db
}

# previous_package: prints the path of the previous release's package. PREVIOUS_PACKAGE names that of another release.
previous_package() {
    compgen -G "${PREVIOUS_PACKAGE:-$TOP/target/previous-release/deb/holdfast_*.deb}" ||
        fail "the previous release is missing; run tests/tools/build-previous-release"
}

# wait_for_state STATE NODE UNIT
wait_for_state() {
    # Including the key, because `inactive` contains `active`.
    wait_for "ActiveState=$1" "$2" systemctl show --property=ActiveState "$3"
}

# wait_for WORDS NODE COMMAND: repeats the command, with backoff, until its output contains the words.
wait_for() {
    local words=$1 node=${2/#--/container} deadline=$((SECONDS + STATE_SECONDS)) COMMAND_SECONDS=$STATE_SECONDS
    local tenths=0
    shift 2
    until [[ "$(on "$node" "$@" 2>&1 || true)" == *"$words"* ]]; do
        [ "$SECONDS" -lt "$deadline" ] || fail "$node: $* never said '$words': $(on "$node" "$@" 2>&1 || true)"
        sleep 0.$((tenths < 9 ? ++tenths : 9))
    done
    ok "$node: $* says '$words'"
}

# request NODE PATH JSON [PORT]: a POST to the JSON gateway of a member, with bash only.
request() {
    on "$1" bash -c 'exec 3<>"/dev/tcp/127.0.0.1/$3"
        printf "POST %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %s\r\nConnection: close\r\n\r\n%s" "$1" "${#2}" "$2" >&3
        cat <&3' bash "$2" "$3" "${4:-2379}"
}

# Whether provision has set the member up with TLS. Its gateway then takes no user from a certificate.
has_tls() {
    on "$1" grep -qs https:// /etc/holdfast-client.env
}

# put NODE KEY VALUE: as root on that host. A member without TLS may be etcd, on a host without our tools.
put() {
    set -- "${1/#--/container}" "$2" "$3"
    if has_tls "$1"; then
        on "$1" holdfast put "$2" "$3" >/dev/null
    else
        [[ "$(request "$1" /v3/kv/put '{"key":"'"$(printf '%s' "$2" | base64)"'","value":"'"$(printf '%s' "$3" | base64)"'"}')" == *revision* ]]
    fi || fail "$1 accepted no put"
    ok "put $2 through $1"
}

# get NODE KEY VALUE
get() {
    set -- "${1/#--/container}" "$2" "$3"
    if has_tls "$1"; then
        [ "$(on "$1" holdfast get --print-value-only "$2")" = "$3" ]
    else
        [[ "$(request "$1" /v3/kv/range '{"key":"'"$(printf '%s' "$2" | base64)"'"}')" == *"$(printf '%s' "$3" | base64)"* ]]
    fi || fail "$1 does not have $2"
    ok "$1 has $2"
}
