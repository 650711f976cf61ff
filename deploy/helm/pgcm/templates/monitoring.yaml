{{- if .Values.monitoring.enabled }}
{{- $cluster := printf "%s/%s" .Release.Namespace .Release.Name }}
{{- $selectors := dict .Release.Name (dict "pgcm/agent-of" .Release.Name) }}
{{- /* A manifest of that operator cannot give its pods a label. */}}
{{- if eq .Values.existing.operator "zalando" }}
{{- $_ := set $selectors (print .Release.Name "-spilo") (dict "application" "spilo" "cluster-name" .Values.existing.cluster) }}
{{- end }}
{{- range $name, $labels := $selectors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $.Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {{ toJson $labels }}
  # The alerts and the dashboard need these names of jobs.
  podMetricsEndpoints:
    {{- range list "pgcm-supervise" "pgcm-proxy" }}
    - port: {{ . }}
      relabelings:
        - {targetLabel: job, replacement: {{ . }}}
        - {targetLabel: cluster, replacement: {{ $cluster }}}
    {{- end }}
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
