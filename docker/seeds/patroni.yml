# Patroni's defaults, except where a comment says why not.
scope: @CLUSTER@
name: @NODE@

restapi:
  listen: 0.0.0.0:8008
  connect_address: @ADDRESS@:8008

etcd3:
  hosts:
    - @PG01@:2379
    - @PG02@:2379
    - @PG03@:2379

# Read once, when the first node creates Postgres. Later: patronictl edit-config.
bootstrap:
  dcs:
    ttl: 30
    loop_wait: 10
    retry_timeout: 10
    synchronous_mode: @SYNCHRONOUS_MODE@
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        max_connections: @CONNECTIONS@
        # For logical slots that survive a failover (Postgres 17).
        wal_level: logical
        wal_log_hints: 'on'
        max_wal_senders: 10
        max_replication_slots: 10
        wal_keep_size: 512MB
        hot_standby_feedback: 'on'
        # Notice a lost peer within seconds.
        wal_sender_timeout: 5s
        wal_receiver_timeout: 5s
        wal_receiver_status_interval: 1s
        wal_retrieve_retry_interval: 500ms
        tcp_keepalives_idle: 5
        tcp_keepalives_interval: 2
        tcp_keepalives_count: 3
  initdb:
    - data-checksums
    - encoding: UTF8
    - locale: C.UTF-8
    - auth: peer
    # A promotion copies the last WAL segment while clients wait. The default size is 16 MB.
    - wal-segsize: '@SEGMENT_MB@'

postgresql:
  listen: 0.0.0.0:5432
  connect_address: @ADDRESS@:5432
  bin_dir: /usr/lib/postgresql/@VERSION@/bin
  data_dir: /var/lib/postgresql/@VERSION@/main
  use_unix_socket: true
  basebackup:
    # The default waits for minutes until a checkpoint ends.
    - checkpoint: fast
  authentication:
    superuser:
      username: postgres
    replication: &replicator
      username: replicator
      password: @REPLICATION_PASSWORD@
    rewind: *replicator
  pg_hba:
    - local all postgres peer
    - local all all scram-sha-256
    - host app app 127.0.0.1/32 scram-sha-256
    - host @DATABASES@ app @SUBNET@ scram-sha-256
    # Patroni asks its own Postgres for the timeline.
    - host replication replicator 127.0.0.1/32 scram-sha-256
    - host replication replicator @SUBNET@ scram-sha-256
    # pg_rewind connects to a database.
    - host postgres replicator @SUBNET@ scram-sha-256
  parameters:
    unix_socket_directories: /var/run/postgresql
    password_encryption: scram-sha-256
    shared_buffers: @SHARED_BUFFERS@
    max_wal_size: 512MB
    logging_collector: 'on'
    log_directory: /var/log/postgresql
    log_filename: postgresql.log
    log_rotation_age: 0
    log_rotation_size: 0
    log_line_prefix: '%m [%p] %q%u@%d '
    log_checkpoints: 'on'
    log_timezone: UTC
    timezone: UTC
    lc_messages: C.UTF-8

# Containers have no watchdog. With PGCM_HARDENED they get a stand-in.
watchdog:
  mode: 'off'
