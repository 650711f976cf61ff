# A whole cluster on one machine, for development: three nodes, etcd, and a PgBouncer each for writers and readers. The
# profile `cascade` adds two nodes, which replicate one from the other. See docs/reference/images.md#docker-compose.
x-confined: &confined
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: ["/run/pgcm:mode=1777"]

x-node: &node
  <<: *confined
  image: ${POSTGRES_IMAGE:-pgcm-postgres}
  shm_size: 256m
  depends_on: &started-first
    etcd: {condition: service_started}
    certificates: {condition: service_completed_successfully}
  environment: &node-variables
    PATRONI_ETCD3_HOSTS: etcd:2379
    PATRONI_SUPERUSER_PASSWORD: ${SUPERUSER_PASSWORD:-postgres}
    PATRONI_REPLICATION_PASSWORD: ${REPLICATION_PASSWORD:-replicator}
    POSTGRES_APP_PASSWORD: ${APP_PASSWORD:-app}
    POSTGRES_POOLER_PASSWORD: ${POOLER_PASSWORD:-pooler}
    PGCM__ETCD__ENDPOINTS: http://etcd:2379

x-pooler: &pooler
  <<: *confined
  image: ${POOLER_IMAGE:-pgcm-pgbouncer}
  depends_on: *started-first
  volumes: ["pooler-certificate:/secrets:ro"]
  environment: &pooler-variables
    POOLER_USERLIST: '"pooler" "${POOLER_PASSWORD:-pooler}"'
    PGBOUNCER__AUTH_USER: pooler
    PGBOUNCER__AUTH_DBNAME: postgres
    PGBOUNCER__AUTH_QUERY: SELECT * FROM pooler.lookup($$1)
    PGCM__MANAGER: patroni
    PGCM__ETCD__ENDPOINTS: http://etcd:2379
    PGCM__PROXY__HOLD_WITHOUT_PRIMARY: 50s

services:
  writers:
    <<: *pooler
    hostname: writers
    ports: ["127.0.0.1:${WRITERS_PORT:-6432}:6432"]
  readers:
    <<: *pooler
    hostname: readers
    ports: ["127.0.0.1:${READERS_PORT:-6433}:6432"]
    environment:
      <<: *pooler-variables
      POOLER_ROLE: readers

  pg1:
    <<: *node
    hostname: pg1
    volumes: ["pg1:/var/lib/postgresql", "node-certificate:/secrets:ro"]
  pg2:
    <<: *node
    hostname: pg2
    volumes: ["pg2:/var/lib/postgresql", "node-certificate:/secrets:ro"]
  pg3:
    <<: *node
    hostname: pg3
    volumes: ["pg3:/var/lib/postgresql", "node-certificate:/secrets:ro"]
  # No commit waits for these two, and they never become the primary.
  pg4:
    <<: *node
    profiles: [cascade]
    hostname: pg4
    volumes: ["pg4:/var/lib/postgresql", "node-certificate:/secrets:ro"]
    environment:
      <<: *node-variables
      POSTGRES_PATRONI: '{"tags": {"nosync": true, "nofailover": true}}'
  pg5:
    <<: *node
    profiles: [cascade]
    hostname: pg5
    volumes: ["pg5:/var/lib/postgresql", "node-certificate:/secrets:ro"]
    environment:
      <<: *node-variables
      POSTGRES_PATRONI: '{"tags": {"nosync": true, "nofailover": true, "replicatefrom": "pg4"}}'

  etcd:
    <<: *confined
    image: ${POSTGRES_IMAGE:-pgcm-postgres}
    command: etcd
    volumes: ["etcd:/var/lib/postgresql"]
    environment:
      ETCD_DATA_DIR: /var/lib/postgresql/etcd
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd:2379
      ETCD_AUTO_COMPACTION_RETENTION: 24h

  # Runs once. The key of the CA ends with its container.
  certificates:
    <<: *confined
    image: ${POSTGRES_IMAGE:-pgcm-postgres}
    restart: "no"
    volumes: ["node-certificate:/secrets", "pooler-certificate:/var/lib/postgresql"]
    working_dir: /run/pgcm
    command:
      - sh
      - -ec
      - |
        [ ! -e /secrets/host.pem ] || exit 0
        pgcm create-ca --directory ca
        pgcm create-certificate '*.any.pgcm.invalid' --days 3650 --directory ca --server-only
        cp ca/any.pgcm.invalid/* /var/lib/postgresql/
        pgcm create-certificate '*.any.pgcm.invalid' --days 3650 --directory ca
        cp ca/any.pgcm.invalid/* /secrets/

volumes:
  etcd:
  pg1:
  pg2:
  pg3:
  pg4:
  pg5:
  node-certificate:
  pooler-certificate:
