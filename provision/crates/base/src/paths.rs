//! Every path that we own or read on a target machine.

/// The file with the boot ID, which identifies a host until its next boot. Unlike the machine ID, it is not confidential.
pub const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// The configuration that everything else is derived from.
pub const CONFIG_FILE: &str = "/etc/holdfast/provision.toml";
/// Configuration files that override [`CONFIG_FILE`], in the order of their names.
pub const CONFIG_LAYERS: &str = "/etc/holdfast/provision.d";
/// The settings in force: the configuration as it was last applied, in one file.
pub const APPLIED_CONFIG: &str = "/etc/holdfast/applied.toml";
/// Has the files of each application of a single host.
pub const CLIENTS_DIR: &str = "/etc/holdfast/clients";
/// Where cloud-init puts the configuration of a single host.
pub const USER_DATA_LAYER: &str = "/etc/holdfast/provision.d/50-user-data.toml";
/// The settings of an image, and the defaults that fit its machine; [`CONFIG_FILE`] overrides them.
pub const IMAGE_LAYERS: &str = "/usr/lib/holdfast/provision.d";
/// A marker file that exists once the first boot has made this host a member.
pub const FIRST_BOOT_DONE: &str = "/var/lib/provision/first-boot.done";
/// The part of a seed that is not configuration: its token and network settings; 0600.
pub const SEED_FILE: &str = "/var/lib/provision/seed.json";
/// The host's full DNS name from its seed. The host's own resolver need not know it.
pub const SEED_FQDN: &str = "/var/lib/provision/fqdn";
/// The unit that makes a host that was started from an image a member. The unit retries until it succeeds.
pub const FIRST_BOOT_UNIT: &str = "/etc/systemd/system/provision-first-boot.service";
/// The message of the first boot, which is shown on the screen and after login.
pub const MOTD_FILE: &str = "/run/motd.d/50-holdfast";
/// Directory of the configuration; 0750 root:holdfast.
pub const CONFIG_DIR: &str = "/etc/holdfast";
/// The server's environment (`ETCD_*`), read by its unit.
pub const ENVIRONMENT_FILE: &str = "/etc/holdfast/holdfast.env";
/// The defaults of `holdfast`'s tools (`ETCDCTL_*`). It is outside [`CONFIG_DIR`], so that every user can read it.
pub const CLIENT_FILE: &str = "/etc/holdfast-client.env";
/// Default directory of certificates and keys; 0750 root:holdfast.
pub const PKI_DIR: &str = "/etc/holdfast/pki";
/// The settings with which the server starts while it has no data (`ETCD_INITIAL_*`). The server's unit reads this
/// file.
pub const CLUSTER_FILE: &str = "/etc/holdfast/cluster.env";
/// While this file exists, `provision defrag` does nothing.
pub const DEFRAG_DISABLED: &str = "/etc/holdfast/defrag.disabled";
/// The server's binary.
pub const SERVER_BINARY: &str = "/usr/bin/holdfast";
/// Default directory of the member's data.
pub const DATA_DIR: &str = "/var/lib/holdfast";
/// The file in the data directory that lets the server create a store, once.
pub const STORE_REQUEST_NAME: &str = "create-store";
/// The file beside it that has the server enable authentication before it serves.
pub const AUTH_REQUEST_NAME: &str = "enable-auth";
/// The file in the data directory with the copy of the CA.
pub const CA_COPY_NAME: &str = "ca-copy.json";
/// Files for the monitoring: rules and a dashboard.
pub const SHARE_DIR: &str = "/usr/share/holdfast";
/// Rules for Prometheus.
pub const ALERTS_FILE: &str = "/usr/share/holdfast/alerts.yml";
/// A dashboard for Grafana.
pub const DASHBOARD_FILE: &str = "/usr/share/holdfast/dashboard.json";
/// The binary of Debian's node exporter.
pub const NODE_EXPORTER: &str = "/usr/bin/prometheus-node-exporter";
/// Where Debian's node exporter reads text files.
pub const TEXTFILE_DIR: &str = "/var/lib/prometheus/node-exporter";
/// The name of the metrics file that we write in [`TEXTFILE_DIR`].
pub const TEXTFILE_NAME: &str = "holdfast.prom";
/// Default directory of the backups.
pub const BACKUP_DIR: &str = "/var/backups/holdfast";

/// Directory of the provisioner's persistent state.
pub const PROVISION_DIR: &str = "/var/lib/provision";
/// The hashes of the written files, and the record of an unfinished run.
pub const STATE_FILE: &str = "/var/lib/provision/state.json";
/// Exists from the first to the last change of a reload.
pub const RELOAD_MARKER: &str = "/var/lib/provision/reload.unfinished";
/// Where the running server reports its settings.
pub const RUNNING_SETTINGS: &str = "/run/holdfast/settings.json";
/// Results of `provision check`; the newest are kept.
pub const PREFLIGHT_DIR: &str = "/var/lib/provision/preflight";
/// What `check --fix` changed, with the previous values.
pub const FIXES_STATE: &str = "/var/lib/provision/fixes.json";
/// The tmpfiles configuration that reapplies the fixes of `check --fix` at each boot.
pub const FIXES_TMPFILES: &str = "/etc/tmpfiles.d/60-holdfast-fixes.conf";
/// The directory in which the maintenance units may write their state.
pub const MAINTENANCE_DIR: &str = "/var/lib/provision/maintenance";
/// The record of the last defragmentation, which is used to predict the next one.
pub const DEFRAG_HISTORY: &str = "/var/lib/provision/maintenance/defrag.json";
/// Results of the last defragmentation runs.
pub const DEFRAG_RUNS: &str = "/var/lib/provision/maintenance/defrag-runs.json";
/// Results of the last backup runs.
pub const BACKUP_RUNS: &str = "/var/lib/provision/maintenance/backup-runs.json";
/// Result of the last restore drill.
pub const DRILL_VERDICT: &str = "/var/lib/provision/maintenance/last_drill.json";
/// The last automatic repair. It can make root replace the member, so the service must not be able to write it.
pub const LAST_REPAIR: &str = "/var/lib/provision/last_repair.json";
/// The state file that records how far the log archive lags behind.
pub const ARCHIVE_STATE: &str = "/var/lib/provision/maintenance/archive.json";
/// The lock file that a maintenance command holds while it works.
pub const MAINTENANCE_LOCK: &str = "/var/lib/provision/maintenance/lock";
/// The lock file that a command holds while it changes the host.
pub const HOST_LOCK: &str = "/run/provision/lock";

/// The sysusers file that declares the service user.
pub const SYSUSERS_FILE: &str = "/usr/lib/sysusers.d/holdfast.conf";
/// The tmpfiles configuration that declares our fixed directories, so that they are created again after `/var` was wiped.
pub const TMPFILES_FILE: &str = "/usr/lib/tmpfiles.d/holdfast.conf";
/// Kernel settings.
pub const SYSCTL_FILE: &str = "/etc/sysctl.d/60-holdfast.conf";
/// Keeps needrestart from restarting the server.
pub const NEEDRESTART_FILE: &str = "/etc/needrestart/conf.d/60-holdfast.conf";
/// Which units a first boot enables.
pub const PRESET_FILE: &str = "/usr/lib/systemd/system-preset/60-holdfast.preset";
/// Directory of the files of systemd-networkd.
pub const NETWORK_DIR: &str = "/etc/systemd/network";
/// The keys with which root can log in.
pub const ROOT_KEYS: &str = "/root/.ssh/authorized_keys";
/// The unit of the server.
pub const SERVER_UNIT: &str = "holdfast.service";
/// Directory of the rendered units.
pub const UNIT_DIR: &str = "/etc/systemd/system";
/// The program that fetches and applies the user data of a cloud.
pub const CLOUD_INIT: &str = "/usr/bin/cloud-init";

/// Server binaries that belong neither to the package nor to the image: the ones replaced by an upgrade, and the ones
/// that `provision upgrade FILE` installed.
pub const PROGRAMS_DIR: &str = "/var/lib/provision/programs";
/// The server's binary from before an installation, between the package's `preinst` and its `postinst`.
pub const REPLACED_BINARY: &str = "/var/lib/provision/programs/replaced";
/// Names the binary in [`PROGRAMS_DIR`] to which `provision upgrade --back` returns.
pub const PREVIOUS_SERVER: &str = "/var/lib/provision/previous-server.json";
/// The drop-in that makes the server's unit run a binary in [`PROGRAMS_DIR`] instead of [`SERVER_BINARY`].
pub const PROGRAM_DROP_IN: &str = "/etc/systemd/system/holdfast.service.d/50-program.conf";
/// A drop-in that overrides [`PROGRAM_DROP_IN`] until the next boot.
pub const TRIAL_DROP_IN: &str = "/run/systemd/system/holdfast.service.d/60-trial.conf";
/// The state needed to roll back to the etcd whose data is being adopted.
pub const ADOPTION_FILE: &str = "/var/lib/provision/adoption.json";
/// The content of [`ADOPTION_FILE`], kept here after the adoption has completed.
pub const ADOPTED_FILE: &str = "/var/lib/provision/adopted.json";

/// The service user and its group.
pub const READ_ONLY_ACCOUNT: &str = "holdfast-plan";
pub const READ_ONLY_KEYS: &str = "/etc/holdfast-plan/.ssh/authorized_keys";
pub const READ_ONLY_SOCKET: &str = "/run/holdfast-plan.sock";
pub const SERVICE_ACCOUNT: &str = "holdfast";
/// The configuration from which the image was baked, by which later edits are recognised.
pub const BAKED_CONFIG: &str = "/usr/lib/holdfast/baked.toml";
