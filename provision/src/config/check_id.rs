//! The names of the checks, for the configuration, the report and JSON; and the schedule of the checks.

use std::fmt;

use super::Calendar;

/// The schedule of the checks on a running host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Checks {
    pub(crate) enabled: bool,
    pub(crate) on_calendar: Calendar,
}

/// The etcd guides that several thresholds come from.
const ETCD_HARDWARE: &str = "etcd's hardware guide (etcd.io/docs, op-guide/hardware)";
const ETCD_TUNING: &str = "etcd's tuning guide (etcd.io/docs, tuning)";

/// The documentation of a check.
#[derive(Debug)]
pub(crate) struct CheckInfo {
    pub(crate) name: &'static str,
    pub(crate) question: &'static str,
    pub(crate) why: &'static str,
    pub(crate) measured: &'static str,
    pub(crate) threshold: &'static str,
    pub(crate) fix: &'static str,
    pub(crate) source: &'static str,
}

/// Generates [`CheckId`] from the records below, which are in report order. The evaluation in `check` matches on it
/// exhaustively, so a check without a verdict does not compile.
macro_rules! checks {
    ($($id:ident $about:tt)*) => {
        /// One check of a host.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum CheckId {
            $($id,)*
        }

        impl CheckId {
            pub(crate) const ALL: [CheckId; [$(stringify!($id)),*].len()] = [$(CheckId::$id),*];

            pub(crate) fn about(self) -> &'static CheckInfo {
                match self {
                    $(CheckId::$id => &CheckInfo $about,)*
                }
            }
        }
    };
}

checks! {
    DiskDevice {
        name: "disk.device",
        question: "What kind of device holds the data?",
        why: "Every write waits until it is on disk. Network storage adds the network's latency, and its failures become failures of the database.",
        measured: "From the data directory to its file system, its devices (btrfs can have several), and through partitions, LVM, dm-crypt, RAID and loop devices to the physical disks. Each is identified by its bus, its NVMe transport and the disk models that clouds use. The worst disk decides. A node.data_disk is inspected even before it is mounted.",
        threshold: "ok: a local SSD. Warns: a rotating disk, an SD card or eMMC. Not determined: a disk behind a RAID controller or USB; ZFS; and a virtual machine's disk, unless it has the model of a known cloud. Fails: iSCSI, Fibre Channel, multipath, NVMe over a network, rbd, nbd, drbd, cloud volumes, memory.",
        fix: "Put the data on a local SSD. If only cloud volumes are available, check disk.fsync_p99 and override this check with a reason.",
        source: ETCD_HARDWARE,
    }
    DiskEphemeral {
        name: "disk.ephemeral",
        question: "Does the data survive when the machine is stopped?",
        why: "The local disk of a cloud instance is fast, but it is erased when the instance is stopped or its host fails.",
        measured: "The NVMe or SCSI model of the disk (AWS instance storage, Google local SSD, Azure direct disk), and /dev/disk/azure/resource.",
        threshold: "ok: a physical machine's disk, or network storage. Warns: an ephemeral disk. Fails: an ephemeral disk with backup.enabled = false, or under a single member without backup.remote. Not determined: no device was found, or the host cannot see what is behind it.",
        fix: "Keep backups on another system and run three members, so that a member that lost its data can be replaced from the others.",
        source: "the cloud providers' documentation of instance storage",
    }
    DiskFilesystem {
        name: "disk.filesystem",
        question: "What kind of file system holds the data?",
        why: "A database needs a file system that preserves synced data through a power failure, and that syncs without rewriting unrelated data.",
        measured: "The magic number that statfs returns for the data directory. For ext4, also the release of the kernel and the count of fast commits in /proc/fs/ext4.",
        threshold: "ok: ext4, xfs. Warns: btrfs, zfs. Fails: tmpfs, overlay, nfs, cifs, 9p, ceph, and ext4 with fast_commit on kernels 5.10 to 5.16 (except 5.15.27 and later 5.15 releases). Not determined: fuse and unknown types.",
        fix: "Create an ext4 or xfs file system on a dedicated disk and mount it on the data directory. With fast_commit, use kernel 5.17 or newer, or unmount the file system and run: tune2fs -O ^fast_commit DEVICE",
        source: ETCD_HARDWARE,
    }
    DiskFsyncP99 {
        name: "disk.fsync_p99",
        question: "How long does a synced write to the log take (p99)?",
        why: "Every put waits for one sync of the log on a quorum of members. A leader whose disk stalls for an election timeout loses leadership.",
        measured: "Three rounds of up to 3,000 writes of 2,300 bytes into preallocated space, each followed by fdatasync, in an unnamed file in the log's directory. The round with the median p99 counts, because a single round varies tenfold when other programs use the disk.",
        threshold: "Warns above preflight.fsync_p99_warn (10 ms), fails above preflight.fsync_p99_fail (150 ms). Also warns below 10 µs: no disk syncs that fast, so a cache acknowledges the writes.",
        fix: "Find out what else writes to the disk (iostat -x 1), give the log a dedicated disk (node.wal_dir), or use a faster disk.",
        source: "etcd: 10 ms (FAQ, etcd issues 7700, 9427, 14181); 50 and 150 ms as warning and failure: gravity issue 1834",
    }
    DiskFsyncIops {
        name: "disk.fsync_iops",
        question: "How many synced writes per second does a single writer get?",
        why: "It limits the rate of sequential writes. Vendors quote IOPS for many parallel writers, which can be ten times higher.",
        measured: "The number of writes in the round that counts for disk.fsync_p99, divided by its duration.",
        threshold: "ok: 500 per second. Warns: 50 to 500. Fails: below 50.",
        fix: "Use a faster disk. In a cloud, choose another volume class or a larger volume.",
        source: ETCD_HARDWARE,
    }
    DiskCommitP99 {
        name: "disk.commit_p99",
        question: "How long does a commit of the database take (p99)?",
        why: "Under load the database commits ten times per second. Slow commits delay reads and compactions, and trigger etcd's alerts.",
        measured: "Three rounds of up to a second: 64 pages of 4 KiB at random offsets within 32 MiB, then fdatasync, in an unnamed file in the data directory. The round with the median p99 counts.",
        threshold: "ok: below 25 ms. Warns above. Fails above 250 ms.",
        fix: "As for disk.fsync_p99. A rotating disk is slow here even if it passes that check.",
        source: "etcd: 25 ms (FAQ); its alert etcdHighCommitDurations: 250 ms",
    }
    DiskTrend {
        name: "disk.trend",
        question: "Is the disk slower than at its first measurement?",
        why: "Disks wear out, volumes use up their burst credits, other tenants add load. Comparing a disk with its own past shows this before it exceeds a limit.",
        measured: "p50 and p99 of syncs and commits against the first measurement, stored in /var/lib/provision/preflight/baseline.json by bootstrap or by the first check that runs as root.",
        threshold: "Warns when the p50 of either has grown fourfold, or its p99 has grown fourfold and exceeds its limit. p99 alone varies tenfold between runs.",
        fix: "Find out what changed: iostat -x 1, smartctl -a, the cloud's volume metrics. If you replaced the disk on purpose: provision check --new-baseline.",
        source: "measured: four runs on one machine returned a p99 between 0.5 and 5.2 ms",
    }
    DiskFree {
        name: "disk.free",
        question: "Is there enough free space for a full database and its copies?",
        why: "A full disk stops the member. Besides the quota and its reserve, the disk must hold the log, a snapshot that the member receives, and by default the backups.",
        measured: "The space that statvfs reports as available to the service user, plus the files of the server and of the backups.",
        threshold: "ok: the server's share, and one more copy of a database at its hard limit. If the backups are on this disk, also what a drill needs. Warns below. Fails below twice the quota.",
        fix: "Free some space, enlarge the disk, or lower storage.quota.",
        source: "calculated from the files that a member keeps",
    }
    DiskShared {
        name: "disk.shared",
        question: "Do other programs write to the same file system?",
        why: "A sync also waits for what other programs wrote to the same file system, such as logs and package updates.",
        measured: "The mount point of the log's directory.",
        threshold: "ok: a dedicated file system. Warns: the root file system, also through a bind mount or a subvolume.",
        fix: "Mount a disk or partition on the data directory.",
        source: ETCD_HARDWARE,
    }
    DiskScheduler {
        name: "disk.scheduler",
        question: "Does the I/O scheduler delay disk requests?",
        why: "bfq and cfq divide a disk fairly between processes, which delays the syncs of a single writer.",
        measured: "queue/scheduler of each physical disk below the data directory.",
        threshold: "ok: none, mq-deadline, kyber. Warns: others.",
        fix: "provision check --fix sets mq-deadline, now and at every boot.",
        source: "tiup issues 1636 and 1668",
    }
    MemoryTotal {
        name: "mem.total",
        question: "Does the database fit in memory?",
        why: "The database is read through the page cache. What does not fit is read from disk, at the disk's speed.",
        measured: "MemTotal of /proc/meminfo.",
        threshold: "ok: at least 1.75 GiB, which a machine with 2 GiB reports, and at least the quota plus 1 GiB, or plus an eighth if that is more. The quota's reserve may take half of that addition. Warns below. Fails below half the quota.",
        fix: "Add memory, or lower storage.quota.",
        source: ETCD_HARDWARE,
    }
    MemorySwap {
        name: "mem.swap",
        question: "Can memory be swapped out?",
        why: "A member whose pages are swapped out misses heartbeats, and nothing shows why.",
        measured: "/proc/swaps, except compressed memory (zram).",
        threshold: "ok: none. Warns: any.",
        fix: "swapoff -a, and remove the line from /etc/fstab. --fix leaves swap alone: a host that is short of memory would run out of it.",
        source: "kubeadm's preflight checks; Kubernetes' advice for etcd hosts",
    }
    MemoryHugePages {
        name: "mem.thp",
        question: "Are transparent huge pages enabled for every process?",
        why: "The kernel pauses processes to assemble huge pages, and memory use grows because sparsely used pages become huge ones.",
        measured: "/sys/kernel/mm/transparent_hugepage/enabled.",
        threshold: "ok: madvise, never. Warns: always.",
        fix: "provision check --fix sets madvise, now and at every boot.",
        source: "recommended by most databases, for example by TiUP's check",
    }
    CpuCount {
        name: "cpu.count",
        question: "How many CPUs are there?",
        why: "Consensus messages must be answered while requests are processed.",
        measured: "The number of CPUs available to this process.",
        threshold: "ok: 2. Warns: 1.",
        fix: "Add a CPU.",
        source: ETCD_HARDWARE,
    }
    CpuGovernor {
        name: "cpu.governor",
        question: "Do the CPUs run at full speed under load?",
        why: "A CPU in power-saving mode wakes up slowly, and each write consists of many short bursts of work.",
        measured: "cpufreq/scaling_governor of every CPU; skipped in a virtual machine, where the hypervisor decides.",
        threshold: "ok: performance, schedutil. Warns: powersave, ondemand, conservative.",
        fix: "provision check --fix sets performance, now and at every boot. This uses more power.",
        source: ETCD_TUNING,
    }
    LimitNofile {
        name: "limit.nofile",
        question: "How many files and connections may the server have open?",
        why: "Every client connection uses a file descriptor; a member that runs out of them refuses clients and peers.",
        measured: "resources.nofile, which the unit requests, and fs.nr_open, which the kernel allows. The lower value counts.",
        threshold: "ok: 65536. Warns below. Fails below 4096.",
        fix: "Raise resources.nofile. If the kernel allows less, provision check --fix raises fs.nr_open.",
        source: "Debian's unit for etcd-server: 65536",
    }
    ClockSync {
        name: "clock.sync",
        question: "Is the clock synchronised?",
        why: "The clock decides whether a certificate is valid, and logs of several hosts can only be correlated when their clocks agree.",
        measured: "timedatectl, systemd-timesyncd's marker file, chronyc tracking.",
        threshold: "ok: synchronised. With chrony, the clock must also be within a second of its source, and the last update at most 32 polling intervals old. Warns otherwise.",
        fix: "Install chrony, or enable systemd-timesyncd; provision check --fix enables the latter if it is installed.",
        source: "TiUP's check; etcd's clock-difference warning",
    }
    ClockOffset {
        name: "clock.offset",
        question: "Do the clocks of the members agree?",
        why: "Members whose clocks differ warn about each other, reject each other's new certificates as not yet valid, and write logs that cannot be correlated.",
        measured: "The Date header of each member's HTTP responses, requested up to 25 times within two seconds. Each response bounds the difference by the second it names and the times of request and response; together they narrow it to a few hundredths of a second.",
        threshold: "ok: within 100 ms. Warns above. Fails above 1 s. Not determined: before the members run, or with TLS before they accept this host's certificate.",
        fix: "Configure the same time sources on all hosts (clock.sync).",
        source: "TiUP: 500 ms; etcd warns above 1 s",
    }
    NetPorts {
        name: "net.ports",
        question: "Are the server's ports free, or in use by the server itself?",
        why: "The server exits at once if another process uses its port.",
        measured: "The kernel's tables of listening sockets, with the process and unit that own each.",
        threshold: "ok: free, or in use by holdfast.service. Fails: in use by another process.",
        fix: "systemctl disable --now UNIT, or set other ports in [listen]. Installing etcd's package may have started etcd.service.",
        source: "kubeadm's preflight checks",
    }
    NetFirewall {
        name: "net.firewall",
        question: "Does this host's firewall let clients and the other members in?",
        why: "Enterprise Linux closes all ports by default. A member that nobody reaches looks healthy from its own host.",
        measured: "The kernel's input chains (nft list ruleset), which also have the rules of firewalld and ufw, and IPAddressDeny of the server's unit, for the ports on which the server listens for other hosts. With the cluster's own CA, port 2382 counts too on a host that has the CA's key, or has no certificates yet. A rule that is not understood counts as open.",
        threshold: "ok: the ports are open at least for some hosts, or no rule is known to close them. Warns: a port is closed. Not determined: only root can read the rules, and only with nft.",
        fix: "Admit the network of the members and clients, as with firewall-cmd --permanent --zone=trusted --add-source=NETWORK and firewall-cmd --reload, or with ufw allow proto tcp from NETWORK to any port 2379:2382.",
        source: "the defaults of Enterprise Linux 9 and Ubuntu 24.04",
    }
    NetReach {
        name: "net.reach",
        question: "Can this host reach the other members' hosts?",
        why: "Without a quorum the cluster serves no writes and no linearizable reads.",
        measured: "TCP connections to the peer port of each member. A refused connection counts as reachable: the host answers, even if its member does not run yet.",
        threshold: "ok: all. Warns: a quorum, including this host; or fewer, if this host has no data yet and the others may still be starting. Fails: fewer.",
        fix: "Check names, routes and firewalls: ping HOST; nc -vz HOST 2380. Firewalls must allow the peer port in both directions.",
        source: "Raft's quorum rule",
    }
    NetRoundTrip {
        name: "net.rtt_p99",
        question: "Do the heartbeat interval and the election timeout fit the network?",
        why: "A follower that receives no heartbeat for an election timeout starts an election. The heartbeat interval must be longer than a round trip, and the election timeout at least ten round trips.",
        measured: "100 TCP handshakes with each member; the slowest member's p99 and the longest average count.",
        threshold: "ok: p99 below half the heartbeat interval. Fails: average of a tenth of the election timeout or more. Warns in between.",
        fix: "Set timing.heartbeat and timing.election to the proposed values, the same on every member. Heartbeat: the longest average round trip, at least 100 ms. Election: ten round trips, at least five heartbeats and 1 s. On a fast network without loss, the check passes, and recommends 30 ms and 300 ms for a faster failover.",
        source: ETCD_TUNING,
    }
    NetLoss {
        name: "net.loss",
        question: "Are packets to the other members lost?",
        why: "Each lost packet is retransmitted after 200 ms or more, which is longer than a heartbeat interval.",
        measured: "The handshakes of net.rtt_p99 that were not answered within 950 ms, before TCP retransmits; 200 more if any was lost.",
        threshold: "ok: none. Warns: below 1 %. Fails: 1 % or more.",
        fix: "Look for interface errors (ip -s link), full queues and overloaded firewalls between the hosts (mtr HOST).",
        source: ETCD_TUNING,
    }
    NetMtu {
        name: "net.mtu",
        question: "Do full-sized packets reach the other members?",
        why: "Full-sized packets may be dropped silently behind a tunnel: small requests succeed, but a snapshot to a new member hangs.",
        measured: "A datagram of the link's full MTU, not to be fragmented, to the peer port. The host answers that the port is closed, a router reports its smaller MTU; a black hole answers only small datagrams.",
        threshold: "ok: the link's MTU. Warns: a smaller one. Fails: full-sized datagrams are lost. Not determined: IPv6, or a firewall drops datagrams.",
        fix: "Set the interface's MTU to that of the path, or allow ICMP \"fragmentation needed\" messages from routers.",
        source: "RFC 1191",
    }
    NameResolve {
        name: "name.resolve",
        question: "Do the names in the configuration resolve to the right hosts?",
        why: "Members and clients connect to the advertised names. A name that resolves to a loopback address works on this host only; Debian's installer writes such a line for the host's own name into /etc/hosts.",
        measured: "The system's resolver, for each name in the members' and the advertised URLs; and the addresses of this host's interfaces.",
        threshold: "ok: every name has an address, and this host's names resolve to this host. Warns: this host's name resolves to another host, or only to loopback. Fails: no address.",
        fix: "Correct DNS or /etc/hosts, or advertise IP addresses.",
        source: "etcd issues 8753 and 9276",
    }
    NameSrv {
        name: "name.srv",
        question: "Do the cluster's DNS records list its members?",
        why: "With DNS discovery these records are the only list of members; a member without a record cannot join.",
        measured: "_etcd-server-ssl._tcp and _etcd-server._tcp of the domain.",
        threshold: "ok: the records contain this host and the listed members, or DNS discovery is not used. Fails: no records, or a member is missing.",
        fix: "Add an SRV record for each member: _etcd-server._tcp.DOMAIN 0 0 2380 HOST.",
        source: "etcd's clustering guide (etcd.io/docs, op-guide/clustering)",
    }
    NameSan {
        name: "name.san",
        question: "Do the certificates contain the names that clients and members connect to?",
        why: "Clients and members reject a server whose certificate does not contain the name or address that they connected to.",
        measured: "The names in server.crt and peer.crt against listen.advertise_client and listen.advertise_peer; with the cluster's own CA also against the listen addresses and tls.names.",
        threshold: "ok: all names are present. Fails: a name is missing. Only warns if provision pki renew corrects it.",
        fix: "provision pki renew. With tls.mode = \"files\": install a certificate with that name, or advertise a name that the certificate contains.",
        source: "etcd issues 8753 and 9276",
    }
    TlsFiles {
        name: "tls.files",
        question: "Do the certificates and keys exist, and can only the server read the keys?",
        why: "A server that cannot read its key does not start, and a key that other users can read protects nothing.",
        measured: "The files in tls.dir: whether each key matches its certificate, the mode of the keys, and whether the account holdfast can read them (through setpriv, as root and once the account exists).",
        threshold: "ok: all files exist and match, or the cluster's own CA has not issued them yet. Fails otherwise. Only warns if provision pki renew corrects it.",
        fix: "Install the files, keys with chown root:holdfast and chmod 0640. provision pki status lists each file.",
        source: "the server's own checks at startup",
    }
    TlsChain {
        name: "tls.chain",
        question: "Are the certificates signed by a trusted CA?",
        why: "Members and provision trust only the configured CAs, and a member uses its certificate both as a client and as a server.",
        measured: "Each certificate is verified as its peers do it: the certificate chain in its file must end at a CA in ca.crt, or in the file of tls.server_ca or tls.peer_ca, and the key usages must fit its role.",
        threshold: "ok: verified. Fails otherwise. Only warns if provision pki renew corrects it.",
        fix: "Append the intermediate certificates to the certificate file, or name the file of its CA in tls.server_ca or tls.peer_ca. Each CA in ca.crt can issue certificates for clients. A member's certificate needs both serverAuth and clientAuth.",
        source: "RFC 5280; etcd's transport security guide (etcd.io/docs, op-guide/security)",
    }
    TlsExpiry {
        name: "tls.expiry",
        question: "When do the certificates expire?",
        why: "The certificates of all members tend to expire on the same day, and the cluster stops with them.",
        measured: "The validity period of every certificate in tls.dir against this host's clock.",
        threshold: "Warns if less than alerts.certificate_warning (30 days) and less than a sixth of the certificate's lifetime is left. Fails below one day, or if a certificate is not valid yet. Only warns if provision pki renew corrects it.",
        fix: "systemctl status holdfast-cert-renew.timer, then provision pki renew; for ca.crt: provision pki rotate-ca. With tls.mode = \"files\": install new files, which the server reloads without a restart. If a certificate is not valid yet, check the clock (clock.sync).",
        source: "the certificate alerts, which use the same threshold",
    }
    Quota {
        name: "quota",
        question: "Does the quota fit the disk?",
        why: "A database larger than half the disk cannot be copied, and one above 16 GiB is not tested, and slow to back up and to send to new members.",
        measured: "storage.quota against the size of the data directory's file system.",
        threshold: "ok: up to 16 GiB. Warns above. Fails above half the disk.",
        fix: "Lower storage.quota, or add disk space.",
        source: ETCD_HARDWARE,
    }
    DataState {
        name: "data.state",
        question: "What does the data directory contain?",
        why: "A server cannot start with incomplete files, or it would start as a new member in place of the old one.",
        measured: "The file names in the data directory and the first pages of the database.",
        threshold: "ok: empty, or a complete member. Fails: a member without its log or database, or a database file of another format.",
        fix: "Restore a backup, or move the directory away to start over with an empty member. Do not delete it before you have a copy.",
        source: "etcd-backup-restore, which validates the data in a similar way before each start",
    }
    SystemSystemd {
        name: "sys.systemd",
        question: "Does the host run systemd, and are systemd and the kernel recent enough?",
        why: "Holdfast relies on systemd for units, sandboxing, timers and accounts.",
        measured: "/run/systemd/system, systemctl --version, the kernel's release and its limits on namespaces.",
        threshold: "ok: systemd 249, Linux 4.19. Warns below. Fails: the host was not booted with systemd, or user.max_mnt_namespaces is 0.",
        fix: "Use a newer release of the distribution. Raise a limit of 0 in /etc/sysctl.d. For an image or a chroot: provision apply --root DIR.",
        source: "the settings that Holdfast's units use",
    }
    SystemVirtual {
        name: "sys.virt",
        question: "Is this a container without a memory limit?",
        why: "Without a memory limit, the kernel may kill the member when other processes on the host need memory, and the values measured here are those of the host.",
        measured: "systemd-detect-virt, and memory.max of the cgroup.",
        threshold: "ok: bare metal, a virtual machine, a container with a memory limit. Warns: a container without one.",
        fix: "Set the container's memory limit above the quota (systemd-nspawn: MemoryMax= of its unit; docker: --memory).",
        source: "derived: the limit must leave room for a full database",
    }
    SystemUpdates {
        name: "sys.updates",
        question: "Are security updates of the operating system pending?",
        why: "A known vulnerability in the kernel, the C library or sshd exposes all data on the host.",
        measured: "A simulated upgrade with apt's present package lists, without network access, and the date of the security suite's list. Held packages and Holdfast's own do not count.",
        threshold: "ok: none. Warns: updates are pending, or the list is older than 14 days. Not determined: no apt, or no list of a security suite. Never fails.",
        fix: "On Debian and Ubuntu, provision update-os refreshes the lists and installs the updates; with --plan it only refreshes and lists them. With os_updates.enabled a timer installs them.",
        source: "Debian and Ubuntu publish security updates several times a week",
    }
    SystemReboot {
        name: "sys.reboot",
        question: "Do installed updates need a reboot?",
        why: "The previous kernel and libraries stay in use, with their vulnerabilities, until the host reboots.",
        measured: "/run/reboot-required, the kernels in /boot (not in a container), and replaced libraries in the memory maps of the server and systemd. Only root can read these maps, and the timer's sandbox cannot; provision update-os therefore creates /run/reboot-required.",
        threshold: "ok: no reboot is pending. Warns: one is. Never fails.",
        fix: "On Debian and Ubuntu, provision update-os reboots the host when it is its turn. Elsewhere, reboot one host at a time.",
        source: "needrestart, which compares kernels and libraries in a similar way",
    }
    SystemSizing {
        name: "sys.sizing",
        question: "Is the machine large enough for its load?",
        why: "The first signs of a machine that is too small are slow followers and leader changes.",
        measured: "CPUs, memory and synced writes against four classes. The load is preflight.load, or what a running member reports: client connections, and requests per second (now and since its start). mem.total checks the memory for the database.",
        threshold: "small: up to 100 clients and 200 requests/s: 2 CPUs, 2 GiB, 150 synced writes/s. medium: 500 and 1,000: 2, 2 GiB, 250. large: 1,500 and 10,000: 2, 4 GiB, 500. xlarge above: 4, 8 GiB, 1,000. Warns when the load's class is above the machine's.",
        fix: "Use a larger machine, or set preflight.load to the load that it is intended for.",
        source: "the load classes of etcd's hardware guide; the machines follow from Holdfast's sustained benchmark",
    }
}

impl CheckId {
    pub(crate) fn name(self) -> &'static str {
        self.about().name
    }

    /// Whether the verdict depends on the measured speed of the disk.
    pub(crate) fn needs_disk_probes(self) -> bool {
        use CheckId::{DiskCommitP99, DiskFsyncIops, DiskFsyncP99, DiskTrend, SystemSizing};
        matches!(
            self,
            DiskFsyncP99 | DiskFsyncIops | DiskCommitP99 | DiskTrend | SystemSizing
        )
    }

    pub(crate) fn by_name(name: &str) -> Option<CheckId> {
        CheckId::ALL.into_iter().find(|id| id.name() == name)
    }
}

impl fmt::Display for CheckId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}
