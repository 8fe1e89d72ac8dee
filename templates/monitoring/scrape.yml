# Paths are relative to this file.
scrape_configs:
  - job_name: "<$ members_job $>"
    # Grafana assumes this interval. With Prometheus' default of a minute, the dashboard's rates lack a second sample.
    scrape_interval: 15s
    file_sd_configs:
      - files: [members.yml]
<%- if needs_tls %>
    tls_config:
      ca_file: tls/ca.crt
      cert_file: tls/metrics.crt
      key_file: tls/metrics.key
<%- endif %>
  # Node exporter, on the hosts with alerts.textfile_dir. Remove this job if another one scrapes it already.
  - job_name: "<$ hosts_job $>"
    file_sd_configs:
      - files: [hosts.yml]
