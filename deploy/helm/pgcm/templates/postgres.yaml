{{- if .Values.postgres.enabled }}
{{- $postgres := .Values.postgres }}
{{- $name := printf "%s-postgres" .Release.Name }}
{{- $labels := include "pgcm.labels" (list . "postgres") }}
{{- $settings := include "pgcm.settings" (list . (dict "PGCM__PATRONI__USERNAME" "patroni"
      "PGCM__PATRONI__PASSWORD_FILE" "/secrets/patroni-password")) }}
{{- $patroni := dict "scope" $name "bootstrap" (dict "dcs" $postgres.bootstrap)
      "kubernetes" (dict "namespace" .Release.Namespace "labels" (fromYaml $labels)) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
# Patroni's rights. It finds its objects by their labels, and a Role cannot say that.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - {apiGroups: [""], resources: [configmaps], verbs: [list, watch, create]}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: {{- range list "config" "leader" "failover" "sync" }}
      - {{ $name }}-{{ . }}
      {{- end }}
    verbs: [get, patch, update]
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
  - apiGroups: [""]
    resources: [pods]
    # Also for pods that are added by hand, or that are leaving.
    resourceNames: {{- range until (int (max 16 $postgres.replicas)) }}
      - {{ $name }}-{{ . }}
      {{- end }}
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: postgres, port: 5432}
---
{{ include "pgcm.budget" (list . "postgres") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $postgres.replicas }}
  serviceName: {{ $name }}
  # After all pods were lost, the first one may not be allowed to lead.
  podManagementPolicy: Parallel
  # Patroni needs a run of its loop to make a standby synchronous.
  minReadySeconds: 8
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        cluster-name: {{ $name }}
        pgcm/agent-of: {{ .Release.Name | quote }}
        {{- $labels | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: postgres
    spec:
      {{- include "pgcm.pod" (list . "postgres" $postgres.pod) | nindent 6 }}
      serviceAccountName: {{ $name }}
      # supervise stops a primary whose Patroni hangs.
      shareProcessNamespace: true
      terminationGracePeriodSeconds: 120
      initContainers:
        # A sidecar, which ends after Patroni. It has no probe, because Postgres must work without it.
        - name: pgcm
          restartPolicy: Always
          image: {{ .Values.images.postgres | quote }}
          imagePullPolicy: {{ .Values.images.pullPolicy }}
          args: [supervise]
          env: {{- $settings | nindent 12 }}
          ports:
            - {name: pgcm-api, containerPort: 8080}
            - {name: pgcm-supervise, containerPort: 9446}
          resources: {{ toJson .Values.supervise.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: secrets, mountPath: /secrets}
            - {name: run, mountPath: /run/pgcm}
            - {name: shm, mountPath: /dev/shm}
      containers:
        - name: postgres
          image: {{ .Values.images.postgres | quote }}
          imagePullPolicy: {{ .Values.images.pullPolicy }}
          args: [patroni]
          env:
            {{- $settings | nindent 12 }}
            {{- include "pgcm.variables" (dict "POSTGRES_PATRONI" $patroni "PATRONI_RESTAPI_USERNAME" "patroni"
                  "POSTGRES_APP_USER" $postgres.user "POSTGRES_APP_DATABASE" $postgres.database) | trim | nindent 12 }}
            {{- range $key, $variable := dict "superuser" "PATRONI_SUPERUSER" "replication" "PATRONI_REPLICATION"
                  "api" "PATRONI_RESTAPI" "app" "POSTGRES_APP" "pooler" "POSTGRES_POOLER" }}
            - name: {{ $variable }}_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ include "pgcm.passwords" $ }}, key: {{ $key }}}}
            {{- end }}
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: patroni, containerPort: 8008}
          readinessProbe: {httpGet: {path: /readiness, port: patroni}, periodSeconds: 3, timeoutSeconds: 3}
          resources: {{ toJson $postgres.resources }}
          securityContext: {{ toJson .Values.securityContext }}
          volumeMounts: *mounts
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
        - {name: shm, emptyDir: {medium: Memory}}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: {{ include "pgcm.nodeSecret" . }}}
              - secret: {name: {{ include "pgcm.passwords" . }}, items: [{key: api, path: patroni-password}]}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $postgres.volumeSize }}}}
        {{- with $postgres.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
{{- end }}
