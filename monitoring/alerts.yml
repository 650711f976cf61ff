# Alerts for Prometheus. docs/guides/monitoring.md has a table of them, and says how to install them.
#
# `critical`: clients cannot work. `warning`: a person should look at it today. `runbook` is a page of pgcm's documents.
groups:
  - name: pgcm
    rules:
      # A node that does not answer has no value. `up` counts it as 0, or the loss of all nodes would be silent.
      - alert: PgcmNoPrimary
        # A standby cluster of Patroni has none, also while its machine restarts.
        expr: |
          sum by (cluster) (pgcm_postgres_primary or 0 * up{job="pgcm-supervise"}) == 0
            unless max by (cluster) (last_over_time(pgcm_cluster_standby[15m])) == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node reports that it is the primary, so clients probably cannot write.
          description: >-
            Run `pgcm status` on a Postgres node. It says which nodes are lost or stopped, and why. Bring them back. If
            the primary works and only pgcm-supervise has stopped there, start it. If all nodes work, look at the
            network between them and Prometheus.
          runbook: docs/guides/failures.md#no-node-may-be-promoted

      - alert: PgcmPrimaryChanged
        expr: max by (cluster) (pgcm_primary_last_unplanned_change_timestamp_seconds) > time() - 3600
        labels:
          severity: warning
        annotations:
          summary: The primary has changed without a planned failover.
          description: >-
            Clients lost their connections. `pgcm history` says when, and for how long there was no primary. Find out
            why the old primary failed, and check with `pgcm status` that it is a standby again. This alert ends after
            an hour.
          runbook: docs/guides/failures.md#a-machine-is-lost

      - alert: PgcmPgbouncerDoesNotFollow
        expr: pgcm_pgbouncer_following == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The PgBouncer of {{ $labels.instance }} does not follow the primary.
          description: >-
            Its clients may get errors. `curl http://{{ $labels.instance }}/health` says why: for example, PgBouncer
            does not run, or cannot read its configuration.
          runbook: docs/guides/failures.md#a-pgbouncer-does-not-follow

      - alert: PgcmClientsHeld
        expr: pgcm_pgbouncer_paused == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: The PgBouncer of {{ $labels.instance }} still holds its clients, after more than 30 seconds.
          description: >-
            Their queries wait. pgcm resumes them by itself after `failover.pause-expiry`. If it cannot, run RESUME on
            the admin console of that PgBouncer. `pgcm status` says which failover holds them.
          runbook: docs/guides/failures.md#a-planned-failover-is-interrupted

      - alert: PgcmClientsWaited
        expr: pgcm_pgbouncer_pause_last_seconds > 5 and changes(pgcm_pgbouncer_pause_last_seconds[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: The clients of {{ $labels.instance }} had to wait for {{ $value | humanizeDuration }}.
          description: >-
            They continue now. `pgcm history` says at which
            step it was late. The usual cause is a long transaction. This alert ends after 15 minutes.
          runbook: docs/guides/switchover.md#long-transactions

      - alert: PgcmStandbyLost
        expr: pgcm_postgres_primary + pgcm_postgres_standby == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Postgres on {{ $labels.instance }} is neither the primary nor a standby that follows it.
          description: >-
            Clients notice nothing, but the cluster may not survive the loss of another node. `pgcm status` says why
            Postgres does not run there, or why it does not receive WAL.
          runbook: docs/guides/failures.md#a-standby-does-not-follow

      - alert: PgcmStandbyLags
        expr: pgcm_standby_replay_lag_bytes > 1e9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The standby {{ $labels.instance }} is {{ $value | humanize1024 }}B of WAL behind the primary.
          description: >-
            Queries there read old data, and a failover to this node would have to wait. Look for long queries on the
            standby, which delay its replay, and for a slow disk.
          runbook: docs/guides/failures.md#a-standby-lags

      # Only if no later failover has succeeded. One that is `running` for so long has died.
      - alert: PgcmFailoverFailed
        expr: |
          (
            max by (cluster, outcome) (pgcm_failover_last_timestamp_seconds{outcome!="done"})
            > on (cluster) group_left ()
            max by (cluster) (pgcm_failover_last_timestamp_seconds{outcome="done"})
          ) > time() - 3600
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "The last planned failover did not succeed. Its outcome: {{ $labels.outcome }}."
          description: >-
            `pgcm history` says at which step it stopped, and why. After `needs_hands` a person must act: `pgcm status`
            says what to do. After `put_back` everything is as before. `running` means that its process died; what it
            began expires by itself. This alert ends after an hour.
          runbook: docs/guides/failures.md#a-planned-failover-is-interrupted

      - alert: PgcmCertificateExpires
        expr: pgcm_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The certificate of pgcm on {{ $labels.instance }} expires in less than 30 days, or is missing.
          description: >-
            Without a valid certificate no planned failover begins. Clients notice nothing. Make a new one with `pgcm
            create-certificate`.
          runbook: docs/guides/maintenance.md#certificates

      - alert: PgcmEtcdUnreachable
        expr: time() - pgcm_etcd_last_read_timestamp_seconds > 60
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: pgcm-proxy on {{ $labels.instance }} does not reach etcd.
          description: >-
            Clients notice nothing now, but after a failure of the primary this PgBouncer would not follow the new one.
            Check the members of etcd with `etcdctl endpoint status --cluster`, then the network.
          runbook: docs/guides/failures.md#etcd-is-lost

      - alert: PgcmEtcdFull
        expr: >-
          etcd_mvcc_db_total_size_in_bytes{job="pgcm-etcd"} / etcd_server_quota_backend_bytes{job="pgcm-etcd"} > 0.75
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The etcd member {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its space.
          description: >-
            At 100 % etcd accepts no more writes. Then no new primary can be published. Delete old values, and switch
            on automatic compaction.
          runbook: docs/guides/maintenance.md#when-etcd-is-full

      - alert: PgcmUpgradeFenced
        expr: pgcm_upgrade_fenced == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: A switch to another major version has left the primary {{ $labels.instance }} closed to clients.
          description: >-
            They get errors. Its supervise opens it as soon as it reaches etcd, so repair that first. `pgcm upgrade
            status` says which cluster clients use.
          runbook: docs/guides/upgrade.md#if-something-fails

      - alert: PgcmUpgradeReplicationFails
        expr: pgcm_upgrade_stuck > 0
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: The passive cluster of the major upgrade keeps failing to apply a change on {{ $labels.instance }}.
          description: >-
            Clients notice nothing, but no switch is possible, and the other cluster keeps more and more WAL.
            `pgcm upgrade status` names the table and the error. `pgcm upgrade repair` copies that table again.
          runbook: docs/guides/upgrade.md#replication-is-stuck

      - alert: PgcmUpgradeStuck
        expr: pgcm_upgrade_broken == 1 or pgcm_upgrade_retained_bytes > 1e9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The major upgrade is broken, or makes {{ $labels.instance }} keep more than a gigabyte of WAL.
          description: >-
            Clients notice nothing, except that DDL is refused. `pgcm upgrade status` says why the passive cluster does
            not follow, and what to do.
          runbook: docs/guides/upgrade.md#if-something-fails

      - alert: PgcmUnhealthy
        expr: pgcm_healthy == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: pgcm on {{ $labels.instance }} reports a problem.
          description: >-
            `curl http://{{ $labels.instance }}/health` says which one. `pgcm doctor` says what to do.
          runbook: docs/guides/monitoring.md#pgcm-doctor

      - alert: PgcmDown
        expr: up{job=~"pgcm-.*"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} does not answer."
          description: >-
            If the machine is lost, start it again. If only the service has stopped, its log says why: run `journalctl
            -u {{ $labels.job }}` there. For `pgcm-etcd` the service is `etcd`.
          runbook: docs/guides/failures.md#a-machine-is-lost
