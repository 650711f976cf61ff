# Values for a cluster of Zalando's operator, with its default configuration and the image Spilo. Also set existing.cluster.
existing:
  operator: zalando
  serviceAccount: postgres-pod
  # Check it with: kubectl exec POD -- id postgres
  uid: 101
  dataVolume: pgdata
  dataPath: /home/postgres/pgdata
  socketPath: /var/run/postgresql
  # If the operator has share_pgsocket_with_sidecars, give postgresql-run.
  socketVolume: ""
