{{- $existing := .Values.existing }}
{{- if not (or .Values.postgres.enabled $existing.operator) }}
{{- $volumes := include "pgcm.volumes" . | fromYamlArray }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-patch
data:
  patch: |
    spec:
      template:
        metadata:
          labels: {pgcm/agent-of: {{ .Release.Name | quote }}}
        spec:
          terminationGracePeriodSeconds: {{ $existing.graceSeconds }}
          {{- with .Values.images.pullSecrets }}
          imagePullSecrets: {{- range . }}
            - name: {{ . }}
            {{- end }}
          {{- end }}
          initContainers: {{- include "pgcm.initContainers" . | nindent 12 }}
          containers:
            - name: {{ $existing.container }}
              env:
                # While Patroni exits, the requests of pgcm would fill its queue. That delays its successor by a second.
                - {name: PATRONI_RESTAPI_REQUEST_QUEUE_SIZE, value: "1024"}
              volumeMounts:
                {{- range $volumes }}{{ if not .targetContainers }}
                - {{ omit . "volumeSource" | toJson }}
                {{- end }}{{ end }}
          volumes:
            {{- range $volumes }}
            - {{ set .volumeSource "name" .name | toJson }}
            {{- end }}
{{- end }}
