# Prometheus for one cluster. Put the names of your machines here, but keep the names of the jobs: the alerts and the
# dashboard use them. docs/guides/monitoring.md says more.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # Every Postgres node.
  - job_name: pgcm-supervise
    static_configs:
      - targets: ["pg01:9446", "pg02:9446", "pg03:9446"]

  # Every machine with a PgBouncer.
  - job_name: pgcm-proxy
    static_configs:
      - targets: ["pg01:9447", "pg02:9447", "pg03:9447", "app01:9447"]

  # Every member of etcd.
  - job_name: pgcm-etcd
    static_configs:
      - targets: ["pg01:2379", "pg02:2379", "pg03:2379"]
