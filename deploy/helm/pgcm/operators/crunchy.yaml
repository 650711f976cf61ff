# Values for a cluster of Crunchy's operator. Also set existing.cluster.
existing:
  operator: crunchy
  uid: 26
  dataVolume: postgres-data
  dataPath: /pgdata
  socketPath: /tmp/postgres
