# Three PgBouncers that follow the primary. Applications connect to pgbouncer:6432, which is any of the three.
# docs/guides/templates.md#containers says what must be in config/ and secrets/.
services:
  pgbouncer:
    build: .
    image: pgcm-pgbouncer
    deploy:
      replicas: 3
    restart: unless-stopped
    # Clients have 20 s to finish, and a planned failover has 12 s. See the entrypoint.
    stop_grace_period: 60s
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: ["/run/pgcm:mode=1777"]
    volumes:
      - ./config:/config:ro
      - ./secrets:/secrets:ro
