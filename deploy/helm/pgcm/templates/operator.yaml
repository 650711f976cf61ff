{{- $existing := .Values.existing }}
{{- if $existing.operator }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-manifest
data:
  manifest: |
    {{- if eq $existing.operator "zalando" }}
    # Add this to your object of the kind postgresql. Keep the entries that its lists have.
    spec:
      patroni: {{- include "pgcm.advice" . | nindent 8 }}
      initContainers: {{- include "pgcm.initContainers" . | nindent 8 }}
      additionalVolumes: {{- include "pgcm.volumes" . | nindent 8 }}
    {{- else }}
    {{- /* This operator allows no init container and no further emptyDir, and its /tmp is too small for the program. */}}
    {{- $hook := printf "%s/pgcm" $existing.dataPath }}
    {{- $command := print $hook "/pgcm before-stop --run-directory /tmp/pgcm" }}
    {{- $tls := "/etc/patroni/~postgres-operator/patroni" }}
    {{- $variables := dict "HOOK_DIRECTORY" $hook "OUTLIVE_S" 30 "PGCM__POSTGRES__SOCKET_DIR" $existing.socketPath
          "PGCM__PATRONI__HOOK_COMMAND" $command
          "PGCM__PATRONI__API" (printf "https://$(PGCM__NODE__NAME).%s-pods.%s.svc.cluster.local:8008" $existing.cluster .Release.Namespace)
          "PGCM__PATRONI__CA_FILE" (print $tls ".ca-roots") "PATRONI_KEY_SOURCE" (print $tls ".crt+key")
          "PGCM__PATRONI__CERT_FILE" "/run/pgcm/patroni.pem" "PGCM__PATRONI__KEY_FILE" "/run/pgcm/patroni.pem"
          "PGCM__API__CA_FILE" "/secrets/pgcm/ca.crt" "PGCM__API__CERTIFICATE_FILE" "/secrets/pgcm/tls.crt"
          "PGCM__API__KEY_FILE" "/secrets/pgcm/tls.key" }}
    # Add this to your object of the kind PostgresCluster. Keep the entries that its lists have.
    spec:
      patroni:
        dynamicConfiguration: {{- include "pgcm.advice" . | nindent 10 }}
          postgresql:
            before_stop: {{ $command }}
      {{- with .Values.images.pullSecrets }}
      imagePullSecrets: {{- range . }}
        - name: {{ . }}
        {{- end }}
      {{- end }}
      config:
        files:
          - secret:
              name: {{ include "pgcm.nodeSecret" . }}
              optional: true
              items:
                {{- range list "ca.crt" "tls.crt" "tls.key" }}
                - {key: {{ . }}, path: pgcm/{{ . }}, mode: 288}
                {{- end }}
      instances:
        # Add these two fields to each entry that you have.
        - metadata:
            labels: {pgcm/agent-of: {{ .Release.Name | quote }}}
          containers:
            {{- include "pgcm.sidecar" (list . $variables) | nindent 12 }}
              volumeMounts:
                # With walVolumeClaimSpec, also mount postgres-wal at /pgwal.
                - {name: {{ $existing.dataVolume }}, mountPath: {{ $existing.dataPath | quote }}}
                - {name: tmp, mountPath: /run/pgcm, subPath: pgcm}
                - {name: patroni-config, mountPath: /etc/patroni}
                - {name: postgres-config, mountPath: /secrets}
    {{- end }}
{{- end }}
