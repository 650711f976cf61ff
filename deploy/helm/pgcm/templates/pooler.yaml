{{- $pooler := .Values.pooler }}
{{- $settings := dict }}
{{- if not $pooler.userlistSecret }}
{{- $settings = dict "auth_user" "pooler" "auth_dbname" "postgres" "auth_query" "SELECT * FROM pooler.lookup($1)" }}
{{- end }}
{{- if $pooler.tlsSecret }}
{{- $settings = merge $settings (dict "client_tls_sslmode" "require" "client_tls_cert_file" "/secrets/clients.crt"
      "client_tls_key_file" "/secrets/clients.key") }}
{{- end }}
{{- $variables := dict "DRAIN_S" $pooler.drainSeconds "TRANSACTIONS_S" $pooler.transactionSeconds }}
{{- range $key, $value := mergeOverwrite $settings $pooler.settings }}
{{- $_ := set $variables (print "PGBOUNCER__" $key) $value }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-pooler
{{- range $role, $replicas := pick $pooler "writers" "readers" }}
{{- if $replicas }}
{{- $labels := include "pgcm.labels" (list $ $role) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: postgres, port: 5432, targetPort: postgres}
---
{{ include "pgcm.budget" (list $ $role) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $.Release.Name }}-{{ $role }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $replicas }}
  strategy:
    rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        pgcm/agent-of: {{ $.Release.Name | quote }}
        {{- $labels | nindent 8 }}
    spec:
      {{- include "pgcm.pod" (list $ $role $pooler.pod) | nindent 6 }}
      serviceAccountName: {{ $.Release.Name }}-pooler
      # preStop takes 5 s, and a failover that runs may keep the proxy for 22 s.
      terminationGracePeriodSeconds: {{ add $pooler.drainSeconds $pooler.transactionSeconds 30 }}
      containers:
        - name: pgcm
          image: {{ $.Values.images.pooler | quote }}
          imagePullPolicy: {{ $.Values.images.pullPolicy }}
          env:
            {{- include "pgcm.settings" (list $ (dict "PGCM__PROXY__HOLD_WITHOUT_PRIMARY" "50s")) | nindent 12 }}
            {{- include "pgcm.variables" (set $variables "POOLER_ROLE" $role) | trim | nindent 12 }}
            {{- if not $pooler.userlistSecret }}
            - {name: POOLER_PASSWORD, valueFrom: {secretKeyRef: {name: {{ include "pgcm.passwords" $ }}, key: pooler}}}
            - {name: POOLER_USERLIST, value: '"pooler" "$(POOLER_PASSWORD)"'}
            {{- end }}
          ports:
            - {name: postgres, containerPort: 6432}
            - {name: pgcm-api, containerPort: 8081}
            - {name: pgcm-proxy, containerPort: 9447}
          # The probes ask PgBouncer, and not pgcm's /health. That fails while the API server is away and during each
          # failover, when the pod still serves its clients. PgBouncer starts once a primary is published.
          startupProbe: {tcpSocket: {port: postgres}, periodSeconds: 2, failureThreshold: 1800}
          readinessProbe: {tcpSocket: {port: postgres}, periodSeconds: 5}
          livenessProbe: {tcpSocket: {port: postgres}, periodSeconds: 10, failureThreshold: 12}
          lifecycle:
            # The Service needs a moment to notice that this pod ends.
            preStop: {exec: {command: [sleep, "5"]}}
          resources: {{ toJson $pooler.resources }}
          securityContext: {{ toJson $.Values.securityContext }}
          volumeMounts:
            - {name: secrets, mountPath: /secrets}
            - {name: run, mountPath: /run/pgcm}
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
        - name: secrets
          projected:
            # pgcm refuses a key that everybody can read.
            defaultMode: 0440
            sources:
              - secret: {name: {{ $.Values.certificates.poolerSecret | default (printf "%s-pooler-tls" $.Release.Name) }}}
              {{- with $pooler.userlistSecret }}
              - secret: {name: {{ . }}, items: [{key: userlist.txt, path: userlist.txt}]}
              {{- end }}
              {{- with $pooler.tlsSecret }}
              - secret: {name: {{ . }}, items: [{key: tls.crt, path: clients.crt}, {key: tls.key, path: clients.key}]}
              {{- end }}
{{- end }}
{{- end }}
