# Patroni's pods as somebody has them before pgcm comes: Endpoints as the store, asynchronous replication, Patroni's
# default timing, and no hook.
apiVersion: v1
kind: List
items:
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: theirs}}
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: Role
    metadata: {name: theirs}
    rules: [{apiGroups: [""], resources: [endpoints, pods, services], verbs: ["*"]}]
  - apiVersion: rbac.authorization.k8s.io/v1
    kind: RoleBinding
    metadata: {name: theirs}
    roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: theirs}
    subjects: [{kind: ServiceAccount, name: theirs}]
  - {apiVersion: v1, kind: Service, metadata: {name: theirs}, spec: {ports: [{port: 5432}]}}
  - apiVersion: v1
    kind: Service
    metadata: {name: theirs-replicas}
    spec: {ports: [{port: 5432}], selector: {cluster-name: theirs, role: replica}}
  - apiVersion: v1
    kind: Secret
    metadata: {name: old-passwords}
    stringData: {app: app, userlist.txt: '"app" "app"'}
  - apiVersion: v1
    kind: ConfigMap
    metadata: {name: their-settings}
    data:
      patroni.yml: |
        scope: theirs
        kubernetes: {labels: {application: patroni}, use_endpoints: true, ports: [{port: 5432}]}
        restapi: {listen: "0.0.0.0:8008"}
        bootstrap: {initdb: [data-checksums], post_init: create-roles, dcs: {postgresql: {use_pg_rewind: true}}}
        postgresql:
          listen: 0.0.0.0:5432
          data_dir: /var/lib/postgresql/pgroot
          pgpass: /tmp/pgpass
          basebackup: {checkpoint: fast}
          parameters: {unix_socket_directories: /sockets}
          pg_hba: [local all all peer, "host all,replication all all scram-sha-256"]
          authentication: {superuser: {username: postgres, password: a}, replication: {username: standby, password: b}}
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata:
      name: theirs
      labels: &labels {application: patroni, cluster-name: theirs}
    spec:
      replicas: 3
      serviceName: theirs
      podManagementPolicy: Parallel
      selector: {matchLabels: *labels}
      volumeClaimTemplates:
        - metadata: {name: pgdata}
          spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
      template:
        metadata: {labels: *labels}
        spec:
          serviceAccountName: theirs
          securityContext: {fsGroup: 1000, runAsUser: 0}
          volumes: [{name: settings, configMap: {name: their-settings}}, {name: sockets, emptyDir: {}}]
          containers:
            - name: patroni
              image: "@IMAGE@"
              args: [patroni, /settings]
              env:
                - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
                - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
                - {name: PATRONI_RESTAPI_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):8008"}
                - {name: PATRONI_POSTGRESQL_CONNECT_ADDRESS, value: "$(PATRONI_KUBERNETES_POD_IP):5432"}
                - {name: POSTGRES_APP_PASSWORD, value: app}
                - {name: PATRONICTL_CONFIG_FILE, value: /settings}
                - {name: PGHOST, value: /sockets}
              resources: {requests: {cpu: 250m}}
              readinessProbe: {httpGet: {path: /readiness, port: 8008}, periodSeconds: 3}
              volumeMounts:
                - {name: pgdata, mountPath: /var/lib/postgresql}
                - {name: settings, mountPath: /settings}
                - {name: sockets, mountPath: /sockets}
