# A PgBouncer without pgcm, in front of a Service of existing.yaml. Its timeouts are as short as is sensible.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: their-@ROLE@}
    data:
      userlist.txt: '"app" "app"'
      pgbouncer.ini: |
        [databases]
        * = host=@SERVICE@.default.svc.cluster.local
        [pgbouncer]
        listen_addr = *
        unix_socket_dir =
        auth_type = scram-sha-256
        auth_file = /config/userlist.txt
        pool_mode = transaction
        log_connections = 0
        log_disconnections = 0
        server_login_retry = 0.2
        server_connect_timeout = 2
        tcp_keepidle = 2
        tcp_keepintvl = 1
        tcp_keepcnt = 3
  - apiVersion: v1
    kind: Service
    metadata: {name: their-@ROLE@}
    spec: {ports: [{port: 5432, targetPort: 6432}], selector: &labels {pooler: their-@ROLE@}}
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: their-@ROLE@, labels: *labels}
    spec:
      selector: {matchLabels: *labels}
      template:
        metadata: {labels: *labels}
        spec:
          securityContext: {runAsUser: 0}
          volumes: [{name: config, configMap: {name: their-@ROLE@}}]
          containers:
            - name: pgbouncer
              image: "@IMAGE@"
              command: [tini, --, pgbouncer, --user, nobody, /config/pgbouncer.ini]
              resources: {requests: {cpu: 100m}}
              readinessProbe: {tcpSocket: {port: 6432}, periodSeconds: 2}
              volumeMounts: [{name: config, mountPath: /config}]
