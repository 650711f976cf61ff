# Tests for `promtool test rules`. Time begins at 0, and there is one value for each minute: '1+0x9 0+0x20' is 1 for the
# first ten minutes, and 0 from then on.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a healthy cluster causes no alert, two hours after a failed and a successful failover
    interval: 1m
    input_series:
      - { series: 'up{job="pgcm-supervise", instance="pg01:9446"}', values: '1+0x150' }
      - { series: 'pgcm_healthy{instance="pg01:9446"}', values: '1+0x150' }
      - { series: 'pgcm_postgres_primary{instance="pg01:9446"}', values: '1+0x150' }
      - { series: 'pgcm_postgres_standby{instance="pg01:9446"}', values: '0+0x150' }
      - { series: 'pgcm_postgres_primary{instance="pg02:9446"}', values: '0+0x150' }
      - { series: 'pgcm_postgres_standby{instance="pg02:9446"}', values: '1+0x150' }
      - { series: 'pgcm_standby_replay_lag_bytes{instance="pg02:9446"}', values: '4096+0x150' }
      - { series: 'pgcm_certificate_expiry_timestamp_seconds{instance="pg01:9446"}', values: '63072000+0x150' }
      - { series: 'pgcm_primary_last_unplanned_change_timestamp_seconds{instance="pg01:9446"}', values: '0+0x150' }
      - { series: 'pgcm_failover_last_timestamp_seconds{outcome="done"}', values: '1200+0x150' }
      - { series: 'pgcm_failover_last_timestamp_seconds{outcome="put_back"}', values: '600+0x150' }
      - { series: 'pgcm_failover_last_timestamp_seconds{outcome="running"}', values: '0+0x150' }
      - { series: 'pgcm_pgbouncer_following{instance="app01:9447"}', values: '1+0x150' }
      - { series: 'pgcm_pgbouncer_paused{instance="app01:9447"}', values: '0+0x150' }
      - { series: 'pgcm_pgbouncer_pause_last_seconds{instance="app01:9447"}', values: '0+0x139 0.4+0x10' }
      - { series: 'pgcm_etcd_last_read_timestamp_seconds{instance="app01:9447"}', values: '0+60x150' }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{job="pgcm-etcd"}', values: '20480+0x150' }
      - { series: 'etcd_server_quota_backend_bytes{job="pgcm-etcd"}', values: '2147483648+0x150' }
    promql_expr_test:
      - expr: ALERTS
        eval_time: 145m
        exp_samples: []

  - name: no primary
    interval: 1m
    input_series:
      - { series: 'pgcm_postgres_primary{cluster="a", instance="pg01:9446"}', values: '1+0x9 0+0x20' }
      - { series: 'pgcm_postgres_primary{cluster="a", instance="pg02:9446"}', values: '0+0x30' }
      - { series: 'pgcm_postgres_primary{cluster="b", instance="pg11:9446"}', values: '1+0x30' }
      - { series: 'pgcm_postgres_primary{cluster="dr", instance="pg21:9446"}', values: '0+0x8 stale' }
      - { series: 'pgcm_cluster_standby{cluster="dr", instance="pg21:9446"}', values: '1+0x8 stale' }
      - { series: 'up{cluster="dr", instance="pg21:9446", job="pgcm-supervise"}', values: '1+0x8 0+0x20' }
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="PgcmDown", cluster="dr"}', value: 1 }
          - { labels: '{alertname="PgcmNoPrimary", cluster="a"}', value: 1 }

  - name: all nodes of a cluster lose power, and one standby of another
    interval: 1m
    input_series:
      - { series: 'up{cluster="a", job="pgcm-supervise", instance="pg01:9446"}', values: '1+0x9 0+0x10' }
      - { series: 'up{cluster="a", job="pgcm-supervise", instance="pg02:9446"}', values: '1+0x9 0+0x10' }
      - { series: 'up{cluster="b", job="pgcm-supervise", instance="pg11:9446"}', values: '1+0x20' }
      - { series: 'up{cluster="b", job="pgcm-supervise", instance="pg12:9446"}', values: '1+0x9 0+0x10' }
      - series: 'pgcm_postgres_primary{cluster="a", job="pgcm-supervise", instance="pg01:9446"}'
        values: '1+0x9 stale'
      - series: 'pgcm_postgres_primary{cluster="a", job="pgcm-supervise", instance="pg02:9446"}'
        values: '0+0x9 stale'
      - series: 'pgcm_postgres_primary{cluster="b", job="pgcm-supervise", instance="pg11:9446"}'
        values: '1+0x20'
      - series: 'pgcm_postgres_primary{cluster="b", job="pgcm-supervise", instance="pg12:9446"}'
        values: '0+0x9 stale'
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="PgcmDown", cluster="a"}', value: 2 }
          - { labels: '{alertname="PgcmDown", cluster="b"}', value: 1 }
          - { labels: '{alertname="PgcmNoPrimary", cluster="a"}', value: 1 }

  - name: the primary moves to another node, which is an unplanned change for an hour
    interval: 1m
    input_series:
      - { series: 'pgcm_postgres_primary{instance="pg01:9446"}', values: '1+0x119 0+0x100' }
      - { series: 'pgcm_postgres_primary{instance="pg02:9446"}', values: '0+0x119 1+0x100' }
      # Every supervise reports the same change. It was at 120 minutes.
      - series: 'pgcm_primary_last_unplanned_change_timestamp_seconds{instance="pg01:9446"}'
        values: '0+0x119 7200+0x100'
      - series: 'pgcm_primary_last_unplanned_change_timestamp_seconds{instance="pg02:9446"}'
        values: '0+0x119 7200+0x100'
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 110m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 170m
        exp_samples:
          - { labels: '{alertname="PgcmPrimaryChanged"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 190m
        exp_samples: []

  - name: a PgBouncer that does not follow, and one that is late once
    interval: 1m
    input_series:
      - { series: 'pgcm_pgbouncer_following{instance="app01:9447"}', values: '1+0x9 0+0x10' }
      - { series: 'pgcm_pgbouncer_following{instance="pg01:9447"}', values: '1+0x9 0 1+0x9' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="PgcmPgbouncerDoesNotFollow", instance="app01:9447"}', value: 1 }

  - name: clients are held for six minutes, and continue then
    interval: 1m
    input_series:
      - { series: 'pgcm_pgbouncer_paused{instance="app01:9447"}', values: '0+0x9 1+0x5 0+0x40' }
      - { series: 'pgcm_pgbouncer_pause_last_seconds{instance="app01:9447"}', values: '0.4+0x15 360+0x40' }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="PgcmClientsHeld"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="PgcmClientsWaited"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples: []

  - name: a standby that no longer follows
    interval: 1m
    input_series:
      - { series: 'pgcm_postgres_primary{instance="pg01:9446"}', values: '1+0x20' }
      - { series: 'pgcm_postgres_standby{instance="pg01:9446"}', values: '0+0x20' }
      - { series: 'pgcm_postgres_primary{instance="pg02:9446"}', values: '0+0x20' }
      - { series: 'pgcm_postgres_standby{instance="pg02:9446"}', values: '1+0x9 0+0x10' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - { labels: '{alertname="PgcmStandbyLost", instance="pg02:9446"}', value: 1 }

  - name: a standby that lags, with the whole text of the alert
    interval: 1m
    input_series:
      - { series: 'pgcm_standby_replay_lag_bytes{instance="pg02:9446"}', values: '2147483648+0x10' }
    alert_rule_test:
      - eval_time: 4m
        alertname: PgcmStandbyLags
        exp_alerts: []
      - eval_time: 6m
        alertname: PgcmStandbyLags
        exp_alerts:
          - exp_labels: { severity: warning, instance: "pg02:9446" }
            exp_annotations:
              summary: The standby pg02:9446 is 2GiB of WAL behind the primary.
              description: >-
                Queries there read old data, and a failover to this node would have to wait. Look for long queries on
                the standby, which delay its replay, and for a slow disk.
              runbook: docs/guides/failures.md#a-standby-lags

  - name: a failover that was undone, until a later one succeeds
    interval: 1m
    input_series:
      - { series: 'pgcm_failover_last_timestamp_seconds{outcome="put_back"}', values: '0+0x119 7200+0x40' }
      - { series: 'pgcm_failover_last_timestamp_seconds{outcome="running"}', values: '0+0x160' }
      - { series: 'pgcm_failover_last_timestamp_seconds{outcome="done"}', values: '600+0x129 7800+0x30' }
    promql_expr_test:
      - expr: count by (alertname, outcome) (ALERTS{alertstate="firing"})
        eval_time: 110m
        exp_samples: []
      - expr: count by (alertname, outcome) (ALERTS{alertstate="firing"})
        eval_time: 125m
        exp_samples:
          - { labels: '{alertname="PgcmFailoverFailed", outcome="put_back"}', value: 1 }
      - expr: count by (alertname, outcome) (ALERTS{alertstate="firing"})
        eval_time: 135m
        exp_samples: []

  - name: certificates that expire in 20 and in 100 days, and one that is missing
    interval: 1m
    input_series:
      - { series: 'pgcm_certificate_expiry_timestamp_seconds{instance="pg01:9446"}', values: '1728000+0x10' }
      - { series: 'pgcm_certificate_expiry_timestamp_seconds{instance="pg02:9446"}', values: '8640000+0x10' }
      - { series: 'pgcm_certificate_expiry_timestamp_seconds{instance="pg03:9446"}', values: '0+0x10' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="PgcmCertificateExpires", instance="pg01:9446"}', value: 1 }
          - { labels: '{alertname="PgcmCertificateExpires", instance="pg03:9446"}', value: 1 }

  - name: a proxy that is cut off from etcd, and a member of etcd that is nearly full
    interval: 1m
    input_series:
      - { series: 'pgcm_etcd_last_read_timestamp_seconds{instance="app01:9447"}', values: '0+60x9 540+0x10' }
      - series: 'etcd_mvcc_db_total_size_in_bytes{job="pgcm-etcd", instance="pg01:2379"}'
        values: '0+0x9 1800000000+0x10'
      - { series: 'etcd_server_quota_backend_bytes{job="pgcm-etcd", instance="pg01:2379"}', values: '2147483648+0x20' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="PgcmEtcdFull", instance="pg01:2379"}', value: 1 }
          - { labels: '{alertname="PgcmEtcdUnreachable", instance="app01:9447"}', value: 1 }

  - name: a service that does not answer, and one with a problem
    interval: 1m
    input_series:
      - { series: 'up{job="pgcm-proxy", instance="app01:9447"}', values: '1+0x9 0+0x10' }
      - { series: 'up{job="node", instance="app01:9100"}', values: '0+0x20' }
      - { series: 'pgcm_healthy{instance="pg01:9446"}', values: '1+0x9 0+0x10' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="PgcmDown", instance="app01:9447"}', value: 1 }
          - { labels: '{alertname="PgcmUnhealthy", instance="pg01:9446"}', value: 1 }

  - name: a fence that stays, a broken upgrade, and slots that keep much WAL
    interval: 1m
    input_series:
      - { series: 'pgcm_upgrade_fenced{instance="pg01:9446"}', values: '0+0x8 1 0 1+0x10' }
      - { series: 'pgcm_upgrade_broken{instance="pg02:9446"}', values: '0+0x9 1+0x10' }
      - { series: 'pgcm_upgrade_retained_bytes{instance="pg03:9446"}', values: '0+0x9 2000000000+0x10' }
      - { series: 'pgcm_upgrade_stuck{instance="pg02:9448"}', values: '0+0x8 1 0 2+0x10' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - { labels: '{alertname="PgcmUpgradeFenced", instance="pg01:9446"}', value: 1 }
          - { labels: '{alertname="PgcmUpgradeReplicationFails", instance="pg02:9448"}', value: 1 }
          - { labels: '{alertname="PgcmUpgradeStuck", instance="pg02:9446"}', value: 1 }
          - { labels: '{alertname="PgcmUpgradeStuck", instance="pg03:9446"}', value: 1 }
