{{- if .Values.monitoring.enabled }}
{{- $cluster := printf "%s/%s" .Release.Namespace .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {pgcm/agent-of: {{ .Release.Name | quote }}}
  # The alerts and the dashboard need these names of jobs.
  podMetricsEndpoints:
    {{- range list "pgcm-supervise" "pgcm-proxy" }}
    - port: {{ . }}
      relabelings:
        - {targetLabel: job, replacement: {{ . }}}
        - {targetLabel: cluster, replacement: {{ $cluster }}}
    {{- end }}
{{- with .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $.Release.Name }}
  labels: {{ toJson $.Values.monitoring.labels }}
spec: {{- fromYaml . | toYaml | nindent 2 }}
{{- end }}
{{- end }}
