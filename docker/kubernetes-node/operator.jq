# Gives the objects of existing.yaml the restrictions of $operator. Of the chart's $manifest, it uses only the fields that
# this operator passes on to its pods.

def settings($more): select(.kind == "ConfigMap").data["z.yml"] = ($more | tojson);
def pod(change): select(.kind == "StatefulSet").spec.template.spec |= change;
def variable($name; $value): .containers[0].env |= map(select(.name != $name)) + [{$name, $value}];
def volume($name; $mountPath; $source): .volumes += [{$name} + $source] | .containers[0].volumeMounts += [{$name, $mountPath}];

# Both demand TLS, and have no volume for the socket alone.
def common($volume; $data; $sockets; $more):
  settings({postgresql: {data_dir: "\($data)/root", pg_hba: ["local all postgres peer", "hostssl all,replication all all md5"],
    parameters: {unix_socket_directories: $sockets, wal_sender_timeout: "5s", ssl: "on", ssl_cert_file: "/tls/both", ssl_key_file: "/tls/both"}}} * $more)
  | select(.kind == "StatefulSet").spec.volumeClaimTemplates[0].metadata.name = $volume
  | pod(.containers[0].volumeMounts = [{name: $volume, mountPath: $data}, {name: "settings", mountPath: "/settings"}]
    | variable("PGHOST"; $sockets) | volume("tls"; "/tls"; {secret: {secretName: "their-tls", defaultMode: 288}}));

def zalando:
  common("pgdata"; "/home/postgres/pgdata"; "/sockets"; {bootstrap: {dcs: $manifest.spec.patroni}})
  | pod(.initContainers = $manifest.spec.initContainers
    | .volumes += ($manifest.spec.additionalVolumes | map({name} + .volumeSource))
    | .containers[0].volumeMounts += ($manifest.spec.additionalVolumes | map(select(.targetContainers | not) | {name, mountPath, subPath})));

# Members have names instead of addresses, and Patroni wants a certificate for each request that changes something.
def crunchy:
  "~postgres-operator/patroni" as $tls
  | {cafile: "/etc/patroni/\($tls).ca-roots", certfile: "/etc/patroni/\($tls).crt+key"} as $files
  | common("postgres-data"; "/pgdata"; "/tmp/postgres"; {restapi: ($files + {verify_client: "optional"}),
      ctl: {cacert: $files.cafile, certfile: $files.certfile},
      bootstrap: {dcs: ({postgresql: {use_slots: false}} * $manifest.spec.patroni.dynamicConfiguration)}})
  | select(.kind == "ServiceAccount").metadata.name = "theirs-instance"
  | select(.kind == "RoleBinding").subjects[0].name = "theirs-instance"
  | select(.metadata.name == "theirs-replicas") |= . + {metadata: {name: "theirs-pods"},
      spec: {clusterIP: "None", publishNotReadyAddresses: true, selector: {"cluster-name": "theirs"}}}
  | select(.kind == "StatefulSet").spec |= . * {serviceName: "theirs-pods", template: ($manifest.spec.instances[0] | {metadata})}
  | pod(. + {serviceAccountName: "theirs-instance", shareProcessNamespace: true, terminationGracePeriodSeconds: 30}
    | variable("PATRONI_RESTAPI_CONNECT_ADDRESS"; "$(PATRONI_NAME).theirs-pods:8008")
    | variable("PATRONI_POSTGRESQL_CONNECT_ADDRESS"; "$(PATRONI_NAME).theirs-pods:5432")
    | variable("TMPDIR"; "/tmp")
    | volume("patroni-config"; "/etc/patroni"; {secret: {secretName: "their-tls",
        items: [{key: "ca", path: "\($tls).ca-roots"}, {key: "both", path: "\($tls).crt+key"}]}})
    | volume("postgres-config"; "/etc/postgres"; {projected: {sources: $manifest.spec.config.files}})
    | .containers[0] |= . * {securityContext: {readOnlyRootFilesystem: true}, readinessProbe: {httpGet: {scheme: "HTTPS"}},
        args: ["sh", "-c", "mkdir -p /tmp/postgres && exec patroni /settings"]}
    | .containers += $manifest.spec.instances[0].containers
    | .volumes += [{name: "tmp", emptyDir: {sizeLimit: "16Mi"}}]
    | .containers[].volumeMounts += [{name: "tmp", mountPath: "/tmp"}]);

(.items[]? // .) | if $operator == "zalando" then zalando else crunchy end
