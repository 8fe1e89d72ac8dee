# Boots containers with systemd, and runs commands in them. A test with a single host sources this file, and calls its
# host `--`. A test with several hosts sources cluster.bash, and one with an operator's machine operator.bash.
#
# The hosts are hardened like those in production: every session has umask 027, and the user admin works through sudo.

# For the files that stand for the distribution's.
umask 022

# Timeouts, many times longer than an idle host needs.
BOOT_SECONDS=180
STATE_SECONDS=180
STOP_SECONDS=120
# The longest commands change three hosts one after the other.
COMMAND_SECONDS=900
# The network option for nspawn.
NETWORK_OPTION=--private-network
# The exit code of nspawn when the container reboots.
REBOOT_STATUS=133
# The pids of the shell that runs nspawn and of the first process in the container, by the container's name.
declare -A NSPAWN LEADER

. "$(dirname "${BASH_SOURCE[0]}")/../../../tests/tools/build.bash"
# shellcheck source=provision/tests/lib/expect.bash
. "$(dirname "${BASH_SOURCE[0]}")/expect.bash"
# shellcheck source=provision/tests/lib/os-updates.bash
. "$(dirname "${BASH_SOURCE[0]}")/os-updates.bash"
# shellcheck source=provision/tests/lib/scenarios.bash
. "$(dirname "${BASH_SOURCE[0]}")/scenarios.bash"
# shellcheck source=provision/tests/lib/trees.bash
. "$(dirname "${BASH_SOURCE[0]}")/trees.bash"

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

# require [PROGRAM PACKAGE]...: checks for the programs that all tests need, and for additional ones.
require() {
    [ "$(id -u)" = 0 ] || fail "this test makes containers and must run as root"
    set -- mmdebstrap mmdebstrap systemd-nspawn systemd-container nsenter util-linux "$@"
    while [ $# -gt 0 ]; do
        command -v "$1" >/dev/null || fail "$1 is missing; install the Debian package $2"
        shift 2
    done
}

# run_in_memory ARGUMENT...: restarts the script in a mount namespace, in which its work directory is a tmpfs. On a shared
# disk, the benchmark of each new host takes ten seconds, and stalls the members of all other tests.
run_in_memory() {
    require unshare util-linux
    [ -n "${WORK_IN_MEMORY:-}" ] || WORK_IN_MEMORY=yes exec unshare --mount --propagation private "$0" "$@"
}

# A temporary directory that is removed after the test.
make_work_dir() {
    WORK=$(mktemp -d /var/tmp/provision-container.XXXXXX)
    trap clean_up EXIT
    # The size is only a limit, high enough for the check disk.free.
    [ -z "${WORK_IN_MEMORY:-}" ] || mount -t tmpfs -o size=64g,mode=0700 tmpfs "$WORK"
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

# previous_package: prints the path of the previous release's package. PREVIOUS_PACKAGE names that of another release.
previous_package() {
    compgen -G "${PREVIOUS_PACKAGE:-$TOP/target/previous-release/deb/holdfast_*.deb}" ||
        fail "the previous release is missing; run tests/tools/build-previous-release"
}
