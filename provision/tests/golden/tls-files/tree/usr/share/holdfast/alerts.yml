# Written by provision from /etc/holdfast/provision.toml; change that file, then run: provision apply
# Rules for Prometheus. alerts.job selects the scrape jobs of the members; the host metrics come from node exporter,
# whose job can have any name.
groups:
  # One Prometheus can load the files of several clusters. Each file records which members and hosts it claims, and its
  # alerts skip those that only other files claim. Unclaimed targets are not skipped, so a wrong label silences nothing.
  - name: holdfast-claims
    rules:
      - record: holdfast:claimed_members
        expr: group by (job, env) (up{job=~"(.*etcd.*|holdfast)"})
        labels: { holdfast_cluster: "holdfast-cluster" }
      - record: holdfast:claimed_hosts
        expr: vector(1)
        labels: { holdfast_cluster: "holdfast-cluster" }
  # etcd's published alerts, with the same names, thresholds and times.
  - name: etcd
    rules:
      - alert: etcdMembersDown
        expr: |-
          max without (way) (
              label_replace(sum by (job, env, holdfast_cluster, cluster, namespace) (up{job=~"(.*etcd.*|holdfast)"} == bool 0), "way", "scrapes", "", "")
            or
              label_replace(
                count without (To) (sum by (job, env, holdfast_cluster, cluster, namespace, To) (rate(etcd_network_peer_sent_failures_total{job=~"(.*etcd.*|holdfast)"}[2m])) > 0.01),
                "way", "peers", "", ""
              )
          ) > 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 20m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: {{ $value }} members are down'
          description: 'Members cannot be scraped, or other members cannot send to them. One more failure may cost the quorum.'
          runbook: 'On the hosts of these members: provision status, then journalctl -u holdfast. Port 2380 must be open between the hosts.'
      - alert: etcdInsufficientMembers
        expr: |-
          sum by (job, env, holdfast_cluster, cluster, namespace) (up{job=~"(.*etcd.*|holdfast)"} == bool 1)
            < (count by (job, env, holdfast_cluster, cluster, namespace) (up{job=~"(.*etcd.*|holdfast)"}) + 1) / 2
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 3m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: quorum lost, only {{ $value }} members are up'
          description: 'Without a quorum all writes and linearizable reads fail.'
          runbook: 'First try to restart the members: provision status on each host. Only if the quorum is lost for good: provision recover, with --cluster FILE if the cluster has a file.'
      - alert: etcdNoLeader
        expr: |-
          etcd_server_has_leader{job=~"(.*etcd.*|holdfast)"} == 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 1m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }} has no leader'
          description: 'The member has lost contact with the others, or the cluster cannot elect a leader. Writes to this member fail.'
          runbook: 'provision status on this host and on the others; provision check for disk, clock and ports.'
      - alert: etcdHighNumberOfLeaderChanges
        expr: |-
          increase((max by (job, env, holdfast_cluster, cluster, namespace) (etcd_server_leader_changes_seen_total{job=~"(.*etcd.*|holdfast)"}))[15m:1m]) >= 4
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 5m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: {{ $value | humanize }} leader changes in 15 minutes'
          description: 'The usual cause is a slow disk, an overloaded host or a bad network, rarely a crash.'
          runbook: 'provision check on each host; compare the dashboard''s sync, commit and round trip times; timing.heartbeat in provision.toml must fit the network. If the cluster has a file, change that instead, and deploy it.'
      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: |-
          100 * sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~"(.*etcd.*|holdfast)", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
            / sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~"(.*etcd.*|holdfast)"}[5m]))
            > 1
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} % of {{ $labels.grpc_method }} fail'
          description: 'Requests to {{ $labels.grpc_service }} fail with server errors.'
          runbook: 'provision status (leader, alarms, quota), then journalctl -u holdfast.'
      - alert: etcdHighNumberOfFailedGRPCRequests
        expr: |-
          100 * sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~"(.*etcd.*|holdfast)", grpc_code=~"Unknown|FailedPrecondition|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
            / sum without (grpc_type, grpc_code) (rate(grpc_server_handled_total{job=~"(.*etcd.*|holdfast)"}[5m]))
            > 5
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 5m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} % of {{ $labels.grpc_method }} fail'
          description: 'Requests to {{ $labels.grpc_service }} fail with server errors.'
          runbook: 'provision status (leader, alarms, quota), then journalctl -u holdfast.'
      - alert: etcdGRPCRequestsSlow
        expr: |-
          histogram_quantile(0.99,
            sum without (grpc_type, grpc_code) (rate(grpc_server_handling_seconds_bucket{job=~"(.*etcd.*|holdfast)", grpc_type="unary", grpc_method!~"Defragment|Lock|Campaign"}[5m]))
          ) > 0.15
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 {{ $labels.grpc_method }} takes {{ $value | humanizeDuration }}'
          description: 'Members export this metric only with --metrics=extensive; EtcdRangeSlow and EtcdApplySlow work without it.'
          runbook: 'journalctl -u holdfast | grep "request stats" shows slow requests and where they spend their time; then provision check (disk, CPU).'
      - alert: etcdMemberCommunicationSlow
        expr: |-
          histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m])) > 0.15
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 round trip to {{ $labels.To }} takes {{ $value | humanizeDuration }}'
          description: 'A long distance or a congested network between members causes leader changes.'
          runbook: 'Measure the network between the hosts; in provision.toml, set timing.heartbeat to one round trip and timing.election to ten, then: provision apply. If the cluster has a file, change that instead, and deploy it.'
      - alert: etcdHighNumberOfFailedProposals
        expr: |-
          rate(etcd_server_proposals_failed_total{job=~"(.*etcd.*|holdfast)"}[15m]) > 5
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 15m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} proposals per second fail'
          description: 'Writes fail during elections, or because the quorum is lost.'
          runbook: 'provision status on each host: is there a leader, and do all members respond?'
      - alert: etcdHighFsyncDurations
        expr: |-
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m])) > 0.5
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 fsync of the log takes {{ $value | humanizeDuration }}'
          description: 'Writes are slow whenever a quorum needs this disk.'
          runbook: 'provision check measures the disk; move node.wal_dir to a dedicated disk, or move other load off this one.'
      - alert: etcdHighFsyncDurations
        expr: |-
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m])) > 1
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 fsync of the log takes {{ $value | humanizeDuration }}'
          description: 'Writes are slow whenever a quorum needs this disk.'
          runbook: 'provision check measures the disk; move node.wal_dir to a dedicated disk, or move other load off this one.'
      - alert: etcdHighCommitDurations
        expr: |-
          histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m])) > 0.25
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 commit of the database takes {{ $value | humanizeDuration }}'
          description: 'The disk is slow, or busy with other work.'
          runbook: 'provision check measures the disk; look for backups or other load at that time.'
      - alert: etcdDatabaseQuotaLowSpace
        expr: |-
          100 * last_over_time(etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"}[5m])
            / (last_over_time(etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"}[5m]) > 0)
            > 95
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the database has used {{ $value | humanize }} % of its quota'
          description: 'At 100 % the quota guard opens its reserve. Without the guard, all writes fail there.'
          runbook: 'Find the client that fills the database and delete its unneeded keys; provision defrag --plan shows how much space defragmentation reclaims. To raise the limit (at most 16GiB), set storage.quota in provision.toml, then: provision apply. If the cluster has a file, change that instead, and deploy it.'
      - alert: etcdExcessiveDatabaseGrowth
        expr: |-
          predict_linear(etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"}[4h], 4 * 3600)
            > (etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"} > 0)
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the database will reach its quota within four hours'
          description: 'At the rate of the last four hours the database grows to {{ $value | humanize1024 }}B.'
          runbook: 'Find the client that writes so much; check that storage.compaction is on. provision status shows size, use and quota.'
      - alert: etcdDatabaseHighFragmentationRatio
        expr: |-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~"(.*etcd.*|holdfast)"} / etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"} < 0.5
            and etcd_mvcc_db_total_size_in_use_in_bytes{job=~"(.*etcd.*|holdfast)"} > 104857600
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: only {{ $value | humanizePercentage }} of the database file is in use'
          description: 'holdfast reclaims the space on its own when it is idle; an etcd member keeps it until it is defragmented.'
          runbook: 'provision defrag --plan, then at a quiet time: provision defrag --now.'
  # More alerts on members, for holdfast and etcd.
  - name: holdfast-members
    rules:
      - alert: EtcdProcessDown
        expr: |-
          up{job=~"(.*etcd.*|holdfast)"} == 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 2m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }} cannot be scraped'
          description: 'The member is down, or its metrics endpoint is unreachable.'
          runbook: 'On its host: provision status, then journalctl -u holdfast. After exit code 2 (invalid setting) or 3 (damaged data) a restart does not help.'
      - alert: EtcdMemberMetricsMissing
        expr: |-
          absent(up{job=~"(.*etcd.*|holdfast)"})
        for: 15m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: 'Prometheus scrapes no member of the cluster'
          description: 'No target has a job that matches "(.*etcd.*|holdfast)", so no alert on members can fire.'
          runbook: 'Load the scrape configuration that provision deploy writes, or set alerts.job to the job of the members.'
      - alert: EtcdUnitRestarting
        expr: |-
          changes(process_start_time_seconds{job=~"(.*etcd.*|holdfast)"}[15m]) > 2
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }} started {{ $value }} times in 15 minutes'
          description: 'The member exits repeatedly, and systemd restarts it.'
          runbook: 'journalctl -u holdfast: the last line before each start says why.'
      - alert: EtcdLeaderElection
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace) (increase(etcd_server_leader_changes_seen_total{job=~"(.*etcd.*|holdfast)"}[10m])) >= 1
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        labels: { severity: info, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: a new leader was elected'
          description: 'A single change is harmless; it explains a second without writes.'
          runbook: 'provision status on each host, unless a member was restarted on purpose.'
      - alert: EtcdLeaderElectionStorm
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace) (increase(etcd_server_leader_changes_seen_total{job=~"(.*etcd.*|holdfast)"}[15m])) >= 4
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 5m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: {{ $value | humanize }} leader changes in 15 minutes'
          description: 'Writes stop during every change.'
          runbook: 'provision check on each host: disk, clock, CPU. Reduce the load on the slowest disk first.'
      - alert: EtcdDbSize
        expr: |-
          etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"} > 0.75 * (etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"} > 0)
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the database has grown to {{ $value | humanize1024 }}B'
          description: 'The limit is alerts.database_warning in provision.toml, or a share of the quota.'
          runbook: 'Find the client that writes so much. provision status shows size, use and quota; provision defrag --plan shows how much space defragmentation reclaims.'
      - alert: EtcdDbSizeCritical
        expr: |-
          etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"} > 0.85 * (etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"} > 0)
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 5m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the database has grown to {{ $value | humanize1024 }}B'
          description: 'The limit is alerts.database_critical in provision.toml, or a share of the quota.'
          runbook: 'Find the client that writes so much. provision status shows size, use and quota; provision defrag --plan shows how much space defragmentation reclaims.'
      - alert: EtcdQuotaReserveInUse
        expr: |-
          etcd_mvcc_db_total_size_in_use_in_bytes{job=~"(.*etcd.*|holdfast)"} >= (etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"} > 0)
          and on (job, instance) holdfast_config_info{job=~"(.*etcd.*|holdfast)", quota_guard="true"}
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the database is in the reserve above its quota'
          description: 'The client that grows most will be refused. At 125 % of the quota, all writes fail.'
          runbook: 'provision status names that client. Stop it and delete its keys, or raise storage.quota in provision.toml. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdDataDiffers
        expr: |-
          (holdfast_scrub_damage{job=~"(.*etcd.*|holdfast)"} > 0 or holdfast_scrub_differing_members{job=~"(.*etcd.*|holdfast)"} > 0)
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 2m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the data is damaged, or differs from that of another member'
          description: 'No majority has decided which member is right, so clients may read wrong data.'
          runbook: 'provision status shows where. Start all members, so that a majority decides; otherwise follow the guide on damaged data.'
      - alert: EtcdMemberDiverged
        expr: |-
          holdfast_server_diverged{job=~"(.*etcd.*|holdfast)"} > 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 1m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }} has committed entries that its leader lacks'
          description: 'The member does not serve. Each side may have acknowledged writes that the other lacks.'
          runbook: 'provision status on its host. Keep its data, and choose a history as the guide on damaged data describes.'
      # The next two alerts stand in for those on host metrics, and give a host the time to report the same cause.
      - alert: EtcdMemberAlarm
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace, alarm_type) (etcd_debugging_server_alarms{job=~"(.*etcd.*|holdfast)"}) > 0
          unless on () (holdfast_alarm_active{holdfast_cluster=~"holdfast-cluster|"} unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}) > 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 7m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: the alarm {{ $labels.alarm_type }} is raised, and no host reports it'
          description: 'NOSPACE: all writes fail until the database is below its quota. CORRUPT: the data of the members differs.'
          runbook: 'provision status names the member and the command. In a container: holdfast alarm list.'
      - alert: EtcdWritesRefused
        expr: |-
          sum by (job, env, holdfast_cluster, cluster, namespace) (rate(holdfast_space_refused_writes_total{job=~"(.*etcd.*|holdfast)"}[10m])) > 0
          unless on () (holdfast_filling_prefix_seconds_left{holdfast_cluster=~"holdfast-cluster|"} unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}) == 0
          unless on () (holdfast_budget_used_ratio{holdfast_cluster=~"holdfast-cluster|"} unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}) > 0.9
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 7m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: writes are refused, and no host reports their prefix'
          description: 'The store is nearly full, or a prefix has used up its budget.'
          runbook: 'provision status names the prefix; holdfast du shows what fills the store.'
      - alert: EtcdLogDamaged
        expr: |-
          holdfast_wal_damage{job=~"(.*etcd.*|holdfast)"} > 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 2m
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the write-ahead log is damaged'
          description: 'The member serves correct data, but its next start may fail.'
          runbook: 'The log of the server names the file. Take a backup, check the disk, and replace the member.'
      - alert: EtcdQuotaAboveSuggestedMax
        expr: |-
          (etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"} > 17179869184 or etcd_server_quota_backend_bytes{job=~"(.*etcd.*|holdfast)"} < 0)
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the quota is above 16 GiB, or there is none'
          description: 'Larger databases are not supported: they take long to back up and to send to new members.'
          runbook: 'Set storage.quota in provision.toml to at most "16GiB", then: provision apply. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdFragmentation
        expr: |-
          1 - etcd_mvcc_db_total_size_in_use_in_bytes{job=~"(.*etcd.*|holdfast)"} / etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"} > 0.45
            and etcd_mvcc_db_total_size_in_bytes{job=~"(.*etcd.*|holdfast)"} > 104857600
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 30m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanizePercentage }} of the database file is free'
          description: 'Space that compaction freed has not been reclaimed.'
          runbook: 'provision defrag --plan shows what defragmentation waits for; at a quiet time: provision defrag --now.'
      - alert: EtcdCompactionStalled
        expr: |-
          sum by (job, env, holdfast_cluster, cluster, namespace) (increase(etcd_mvcc_put_total{job=~"(.*etcd.*|holdfast)"}[1h] offset 2h)) > 0
            unless
          sum by (job, env, holdfast_cluster, cluster, namespace) (
            increase(etcd_server_apply_duration_seconds_count{job=~"(.*etcd.*|holdfast)", op="Compaction"}[2h])
          ) > 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 15m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: history is not compacted'
          description: 'Keys were written, but there was no compaction for twice the retention; the database only grows.'
          runbook: 'journalctl -u holdfast on the leader; storage.compaction in provision.toml must be on, unless clients compact. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdDiskSlow
        expr: |-
          holdfast_disk_slow{job=~"(.*etcd.*|holdfast)"} == 1
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 2m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the disk of the log is slow or stalled'
          description: 'Clients may not notice, but if another member fails, every write waits for this disk.'
          runbook: 'provision check and dmesg on this host; repair the disk or move other load off it. Restart no other member meanwhile.'
      - alert: EtcdDiskFsyncTarget
        expr: |-
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m])) > 0.01
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 fsync of the log takes {{ $value | humanizeDuration }}'
          description: 'The member works, but its disk is slower than recommended (alerts.fsync_p99).'
          runbook: 'provision check measures the disk and shows what a member needs.'
      - alert: EtcdDiskCommitTarget
        expr: |-
          histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m])) > 0.025
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 commit takes {{ $value | humanizeDuration }}'
          description: 'The member works, but its disk is slower than recommended (alerts.commit_p99).'
          runbook: 'provision check measures the disk and shows what a member needs.'
      - alert: EtcdRangeSlow
        expr: |-
          histogram_quantile(0.99, sum without (success) (rate(etcd_server_range_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)"}[5m]))) > 3
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 range takes {{ $value | humanizeDuration }}'
          description: 'Clients read very many keys at once, or the host has no CPU to spare.'
          runbook: 'Let clients page their ranges (limit); provision check covers CPU and memory.'
      - alert: EtcdApplySlow
        expr: |-
          histogram_quantile(0.99, sum without (success, version) (rate(etcd_server_apply_duration_seconds_bucket{job=~"(.*etcd.*|holdfast)", op!="Compaction"}[5m]))) > 0.15
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the p99 {{ $labels.op }} takes {{ $value | humanizeDuration }} to apply'
          description: 'All later requests wait for it.'
          runbook: 'Look for transactions with very many operations; provision check covers CPU, memory and disk.'
      - alert: EtcdHeartbeatLate
        expr: |-
          increase(etcd_server_heartbeat_send_failures_total{job=~"(.*etcd.*|holdfast)"}[10m]) > 5
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 5m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} heartbeats were late in 10 minutes'
          description: 'The leader is overloaded; followers will soon elect another leader.'
          runbook: 'provision check on this host: disk.fsync_p99 and cpu.count.'
      - alert: EtcdSlowApply
        expr: |-
          rate(etcd_server_slow_apply_total{job=~"(.*etcd.*|holdfast)"}[5m]) > 1
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 15m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value | humanize }} slow applies per second'
          description: 'Requests take longer than --warning-apply-duration; the log names them.'
          runbook: 'journalctl -u holdfast; provision check covers CPU, memory and disk.'
      - alert: EtcdApplyLag
        expr: |-
          etcd_server_proposals_committed_total{job=~"(.*etcd.*|holdfast)"} - etcd_server_proposals_applied_total{job=~"(.*etcd.*|holdfast)"} > 5000
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 5m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }} is {{ $value }} entries behind'
          description: 'The member returns stale data, or does not respond.'
          runbook: 'provision check covers its CPU and disk; journalctl -u holdfast shows whether it is catching up.'
      - alert: EtcdFdUsage
        expr: |-
          os_fd_used{job=~"(.*etcd.*|holdfast)"} / os_fd_limit{job=~"(.*etcd.*|holdfast)"} > 0.8
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 10m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }} has used {{ $value | humanizePercentage }} of its file descriptors'
          description: 'At 100 % it accepts no connections.'
          runbook: 'Raise resources.nofile in provision.toml, then: provision apply. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdEvenMembers
        expr: |-
          (
            count by (job, env, holdfast_cluster, cluster, namespace) (up{job=~"(.*etcd.*|holdfast)"})
            - (sum by (job, env, holdfast_cluster, cluster, namespace) (etcd_server_is_learner{job=~"(.*etcd.*|holdfast)"}) or 0 * count by (job, env, holdfast_cluster, cluster, namespace) (up{job=~"(.*etcd.*|holdfast)"}))
          ) % 2 == 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 1h
        labels: { severity: info, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }} has an even number of members'
          description: 'An even number tolerates no more failures than one member fewer, but needs one more for a quorum.'
          runbook: 'Add a member or remove one: holdfast member add, holdfast member remove.'
  # Host metrics, which `provision metrics` exports through node exporter.
  - name: holdfast-hosts
    rules:
      # Hosts write their metrics every five minutes, so a finding must appear twice.
      - alert: EtcdNeedsAttention
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace, state, host) (
            holdfast_finding{severity="critical", state!~"stopped|server-failed|member-down|host-unobserved|no-leader|quorum-lost|diverged|corrupt|writes-refused|reserve-in-use|store-filling|slow-disk|backup-failed|no-recent-backup|drill-failed|certificate-expiring|certificate-expired|changes-pending|notice"}
          )
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 7m
        labels: { severity: critical }
        annotations:
          summary: '{{ or $labels.holdfast_cluster $labels.env $labels.job }}: provision status reports {{ $labels.state }} for {{ or $labels.host "the cluster" }}'
          description: 'It advises: {{ with printf "holdfast_finding{state=%q, host=%q, env=~%q, holdfast_cluster=%q}" $labels.state $labels.host (print $labels.env "|") $labels.holdfast_cluster | query }}{{ . | first | label "command" }}{{ end }}'
          runbook: 'provision status names the cause, the command, and where to run it.'
      - alert: EtcdNeedsAttention
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace, state, host) (
            holdfast_finding{severity="warning", state!~"stopped|server-failed|member-down|host-unobserved|no-leader|quorum-lost|diverged|corrupt|writes-refused|reserve-in-use|store-filling|slow-disk|backup-failed|no-recent-backup|drill-failed|certificate-expiring|certificate-expired|changes-pending|notice"}
          )
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: '{{ or $labels.holdfast_cluster $labels.env $labels.job }}: provision status reports {{ $labels.state }} for {{ or $labels.host "the cluster" }}'
          description: 'It advises: {{ with printf "holdfast_finding{state=%q, host=%q, env=~%q, holdfast_cluster=%q}" $labels.state $labels.host (print $labels.env "|") $labels.holdfast_cluster | query }}{{ . | first | label "command" }}{{ end }}'
          runbook: 'provision status names the cause, the command, and where to run it.'
      - alert: EtcdHostMetricsMissing
        expr: |-
          sum by (job, env, holdfast_cluster, cluster, namespace) (up{job=~"(.*etcd.*|holdfast)"})
            - scalar(count(group by (instance) (holdfast_metrics_written_seconds{holdfast_cluster=~"holdfast-cluster|"} unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""})) or vector(0))
            > 0
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 15m
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.job }}: {{ $value }} running members have no host metrics'
          description: 'The alerts on backups, certificates and findings of their hosts cannot fire.'
          runbook: 'Node exporter must run on each host and read alerts.textfile_dir, and Prometheus must reach its port 9100. alerts.job must match no other cluster.'
      - alert: EtcdHostMetricsStale
        expr: |-
          time() - holdfast_metrics_written_seconds > 900
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the host metrics are {{ $value | humanizeDuration }} old'
          description: 'The alerts on backups, certificates and drift of this host are based on stale data.'
          runbook: 'systemctl status holdfast-metrics.timer; journalctl -u holdfast-metrics; provision metrics --stdout.'
      - alert: EtcdHostMetricsIncomplete
        expr: |-
          holdfast_metrics_collected == 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: no host metrics of {{ $labels.collector }}'
          description: 'A part of the host''s state cannot be read.'
          runbook: 'journalctl -u holdfast-metrics names the cause; provision metrics --stdout shows the available metrics.'
      - alert: EtcdAlarmActive
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace, alarm) (holdfast_alarm_active) > 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: critical }
        annotations:
          summary: '{{ or $labels.holdfast_cluster $labels.env $labels.job }}: the alarm {{ $labels.alarm }} is raised'
          description: 'NOSPACE: all writes fail until the database is below its quota. CORRUPT: the data of the members differs.'
          runbook: 'provision status names the member. NOSPACE: run provision defrag --recover-space. CORRUPT: compare the hashes of holdfast endpoint hashkv --cluster and replace the member that differs.'
      - alert: EtcdMemberDamaged
        expr: |-
          holdfast_member_damaged > 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }}: the member is damaged and has not been rebuilt'
          description: 'It has stopped, so the cluster tolerates one failure less.'
          runbook: 'provision status shows the damage, and what prevents the repair. By hand: provision recover.'
      - alert: EtcdMemberRepaired
        expr: |-
          time() - holdfast_repair_last_success_seconds < 86400
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the member was damaged, and has been rebuilt'
          description: 'The disk or the memory of this host may be faulty. A second repair within a day needs an operator.'
          runbook: 'provision status shows the damage. Check the hardware, then remove the old data that journalctl -u holdfast-repair names.'
      - alert: EtcdPrefixFillingStore
        expr: |-
          min by (job, env, holdfast_cluster, cluster, namespace, prefix) (holdfast_filling_prefix_seconds_left) > 0 < 86400
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ or $labels.holdfast_cluster $labels.env $labels.job }}: "{{ $labels.prefix }}" is filling the store'
          description: 'It grows by {{ with printf "max(holdfast_filling_prefix_bytes_per_hour{prefix=%q, env=~%q, holdfast_cluster=%q})" $labels.prefix (print $labels.env "|") $labels.holdfast_cluster | query }}{{ . | first | value | humanize1024 }}B an hour{{ end }}, and its writes will be refused in {{ $value | humanizeDuration }}.'
          runbook: 'provision status names the prefix, and holdfast du PREFIX shows who writes there. Stop that client and delete its keys, or raise storage.quota in provision.toml. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdPrefixRefused
        expr: |-
          min by (job, env, holdfast_cluster, cluster, namespace, prefix) (holdfast_filling_prefix_seconds_left) == 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: critical }
        annotations:
          summary: '{{ or $labels.holdfast_cluster $labels.env $labels.job }}: writes under "{{ $labels.prefix }}" are refused'
          description: 'The store is nearly full. The prefix grew by {{ with printf "max(holdfast_filling_prefix_bytes_per_hour{prefix=%q, env=~%q, holdfast_cluster=%q})" $labels.prefix (print $labels.env "|") $labels.holdfast_cluster | query }}{{ . | first | value | humanize1024 }}B an hour{{ end }}.'
          runbook: 'provision status names the prefix, and holdfast du PREFIX shows who writes there. Stop that client, delete its unneeded keys, and run provision defrag --recover-space.'
      - alert: EtcdPrefixBudgetLow
        expr: |-
          max by (job, env, holdfast_cluster, cluster, namespace, prefix) (holdfast_budget_used_ratio) > 0.9
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ or $labels.holdfast_cluster $labels.env $labels.job }}: "{{ $labels.prefix }}" has used {{ $value | humanizePercentage }} of its budget'
          description: 'Writes that exceed the budget are refused.'
          runbook: 'provision status names the prefix. Delete keys under it, or raise its budget in provision.toml. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdDefragFailed
        expr: |-
          holdfast_defrag_result != 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the defragmentation failed (exit code {{ $value }})'
          description: 'The last run of holdfast-defrag.service failed.'
          runbook: 'journalctl -u holdfast-defrag, then: provision defrag --plan.'
      - alert: EtcdDefragOverdue
        expr: |-
          time() - holdfast_defrag_last_success_seconds > 1296000
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: no successful defragmentation run for {{ $value | humanizeDuration }}'
          description: 'The timer does not run, or every run fails or is deferred.'
          runbook: 'systemctl list-timers holdfast-defrag.timer; provision plan.'
      - alert: EtcdMaintenanceDeferred
        expr: |-
          (holdfast_defrag_deferred_runs > 3 or holdfast_backup_deferred_runs > 3)
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: maintenance was deferred {{ $value }} times in a row'
          description: 'A lock is held, or a condition is never met.'
          runbook: 'journalctl -u holdfast-defrag -u holdfast-backup names the reason; provision defrag --plan.'
      - alert: EtcdBackupFailed
        expr: |-
          holdfast_backup_result != 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the last backup failed (exit code {{ $value }})'
          description: 'The old backups are kept.'
          runbook: 'journalctl -u holdfast-backup, then: provision backup create.'
      - alert: EtcdBackupMissing
        expr: |-
          holdfast_backups == 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 2d1h
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has no backup'
          description: 'Backups are enabled, but there is none.'
          runbook: 'systemctl list-timers holdfast-backup.timer; provision backup create.'
      - alert: EtcdBackupAge
        expr: |-
          time() - holdfast_backup_last_success_seconds > 176400
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the newest backup is {{ $value | humanizeDuration }} old'
          description: 'The timer does not run, or every run fails (alerts.backup_warning).'
          runbook: 'systemctl list-timers holdfast-backup.timer; provision backup create.'
      - alert: EtcdBackupAgeCritical
        expr: |-
          time() - holdfast_backup_last_success_seconds > 262800
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }}: the newest backup is {{ $value | humanizeDuration }} old'
          description: 'If the disk fails, all later writes are lost (alerts.backup_critical).'
          runbook: 'provision backup create, now; then systemctl list-timers holdfast-backup.timer.'
      - alert: EtcdBackupUnverified
        expr: |-
          holdfast_backup_verified == 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }}: the newest backup is not verified'
          description: 'Its meta.json is missing or has another size, or a later verification found damage: the backup may be unusable.'
          runbook: 'provision backup verify reads all of it and reports the error; then: provision backup create.'
      - alert: EtcdArchiveBehind
        expr: |-
          (holdfast_archive_behind_seconds > 300 or time() - holdfast_archive_last_run_seconds > 900)
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the log archive is behind'
          description: 'The latest changes are only on the members. If all of them fail, a restore ends before these changes.'
          runbook: 'journalctl -u holdfast-archive names the reason.'
      - alert: EtcdDrillFailed
        expr: |-
          holdfast_drill_verdict{verdict="failed"} == 1
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }}: the newest backup could not be restored'
          description: 'The restore drill found that the backup is unusable.'
          runbook: 'provision backup create, then run the drill again: systemctl start holdfast-backup-drill.service.'
      - alert: EtcdDrillAge
        expr: |-
          time() - holdfast_drill_last_run_seconds > 1209600
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: no restore drill for {{ $value | humanizeDuration }}'
          description: 'Without restore drills it is unknown whether the backups can be restored.'
          runbook: 'systemctl list-timers holdfast-backup-drill.timer.'
      - alert: EtcdCertExpiry
        expr: |-
          holdfast_cert_not_after_seconds{authority="false"} - time() < 2592000
            and holdfast_cert_not_after_seconds - time() < (holdfast_cert_not_after_seconds - holdfast_cert_not_before_seconds) / 6
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}'
          description: 'Less than a sixth of its validity is left: the automatic renewal is overdue.'
          runbook: 'Renew and install it; holdfast reloads it without a restart. provision metrics --stdout shows the dates.'
      - alert: EtcdCertExpiryCritical
        expr: |-
          holdfast_cert_not_after_seconds - time() < 604800
            unless holdfast_cert_not_after_seconds - time()
              >= (holdfast_cert_not_after_seconds - holdfast_cert_not_before_seconds) / 12
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}'
          description: 'Once it expires, clients and members reject each other.'
          runbook: 'Renew and install it now; holdfast reloads it without a restart.'
      - alert: EtcdClientCertExpiry
        expr: |-
          holdfast_client_certificate_not_after_seconds - time() < 2592000
            and holdfast_client_certificate_not_after_seconds - time()
              < (holdfast_client_certificate_not_after_seconds - holdfast_client_certificate_not_before_seconds) / 6
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 1h
        labels: { severity: warning, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the certificate of the client {{ $labels.name }} expires in {{ $value | humanizeDuration }}'
          description: 'Once it has expired, the client cannot open a connection.'
          runbook: 'provision status shows its address. Renew it there, and make sure that the client has loaded the new one.'
      - alert: EtcdClientCertExpiryCritical
        expr: |-
          holdfast_client_certificate_not_after_seconds - time() < 604800
            and holdfast_client_certificate_not_after_seconds - time()
              < (holdfast_client_certificate_not_after_seconds - holdfast_client_certificate_not_before_seconds) / 12
          unless on (job, env) (holdfast:claimed_members unless on (job, env) holdfast:claimed_members{holdfast_cluster="holdfast-cluster", rules_env=""})
        for: 1h
        labels: { severity: critical, holdfast_cluster: '{{ or $labels.holdfast_cluster "holdfast-cluster" }}' }
        annotations:
          summary: '{{ $labels.instance }}: the certificate of the client {{ $labels.name }} expires in {{ $value | humanizeDuration }}'
          description: 'Once it has expired, the client cannot open a connection.'
          runbook: 'provision status shows its address. Renew it there, and make sure that the client has loaded the new one.'
      - alert: EtcdCertNotRenewable
        expr: |-
          holdfast_cert_renewable == 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} cannot renew its certificates'
          description: 'It lacks the key of the CA, and the host that signs for it is unreachable on port 2382 or refuses it.'
          runbook: 'provision pki status names the cause. provision pki renew or provision deploy gives it the key.'
      - alert: EtcdCertAuthorityExpiry
        expr: |-
          holdfast_cert_not_after_seconds{authority="true"} - time() < 7776000
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the CA {{ $labels.file }} expires in {{ $value | humanizeDuration }}'
          description: 'Every member and client must trust the new CA before it issues certificates.'
          runbook: 'For a CA that provision created, run provision pki rotate-ca. Otherwise put the old and the new CA into the CA file of every member, then renew the certificates, then remove the old CA.'
      - alert: EtcdCertUnreadable
        expr: |-
          holdfast_cert_readable == 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: {{ $labels.file }} cannot be read as a certificate'
          description: 'It is listed in alerts.certificates in provision.toml, but its expiry is not monitored.'
          runbook: 'journalctl -u holdfast-metrics names the cause.'
      - alert: EtcdConfigDrift
        expr: |-
          holdfast_config_drifted_files > 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} files were edited by hand'
          description: 'provision apply changes nothing until this is resolved.'
          runbook: 'provision plan names the files. To keep an edit, move it to provision.toml; to discard all edits: provision apply --overwrite-drift. If the cluster has a file, change that instead, and deploy it.'
      - alert: EtcdConfigPending
        expr: |-
          holdfast_config_pending_steps > 0
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 1d
        labels: { severity: info }
        annotations:
          summary: '{{ $labels.instance }}: {{ $value }} configuration changes are pending'
          description: 'The host does not match its configuration.'
          runbook: 'provision plan, then: provision apply.'
      - alert: EtcdHostCheckFailed
        expr: |-
          holdfast_check{result="fail"} == 1
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the check {{ $labels.check }} failed'
          description: 'Data or availability are at risk on this host.'
          runbook: 'provision check shows the measured value, the threshold and what to do.'
      - alert: EtcdClockDrift
        expr: |-
          (holdfast_clock_synchronised == 0 or abs(holdfast_clock_offset_seconds) > 1)
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: the clock is not synchronised, or is off by more than a second'
          description: 'Certificates, leases and the comparison of logs depend on synchronised clocks.'
          runbook: 'provision check (clock.sync); timedatectl; chronyc tracking.'
      - alert: EtcdDiskFree
        expr: |-
          holdfast_data_available_bytes < 2 * holdfast_database_bytes
          unless on (holdfast_cluster) holdfast:claimed_hosts{holdfast_cluster!="", holdfast_cluster!="holdfast-cluster"} unless on (holdfast_cluster, env) holdfast:claimed_hosts{env!=""}
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: only {{ $value | humanize1024 }}B free on the data disk'
          description: 'A snapshot from the leader or a defragmentation needs space for a copy of the database.'
          runbook: 'Free some space or enlarge the disk; provision check (disk.free) shows how much is needed.'
