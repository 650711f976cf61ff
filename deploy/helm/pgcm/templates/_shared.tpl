{{/* The labels of a component. Takes the root and the component's name. None is one that Patroni selects by default. */}}
{{- define "pgcm.labels" -}}
app.kubernetes.io/name: pgcm
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The entries of `env` for a dictionary. JSON keeps large numbers and lists as they were written. */}}
{{- define "pgcm.variables" -}}
{{- range $name, $value := . }}
- name: {{ $name | upper | replace "-" "_" }}
  value: {{ ternary $value (toJson $value) (kindIs "string" $value) | quote }}
{{- end }}
{{- end }}

{{/* The variables that configure pgcm. Takes the root, and more settings that the user's win over. */}}
{{- define "pgcm.settings" -}}
{{- $root := first . -}}
{{- $all := mergeOverwrite (dict "PGCM__MANAGER" "patroni" "PGCM__STORE" "kubernetes"
      "PGCM__KUBERNETES__NAME" (printf "%s-store" $root.Release.Name)
      "PGCM__API__CA_FILE" "/secrets/ca.crt" "PGCM__API__CERTIFICATE_FILE" "/secrets/tls.crt"
      "PGCM__API__KEY_FILE" "/secrets/tls.key") (last .) -}}
{{- range $section, $keys := $root.Values.settings }}
{{- range $key, $value := $keys }}
{{- $_ := set $all (printf "PGCM__%s__%s" $section $key | upper | replace "-" "_") $value }}
{{- end }}
{{- end -}}
- {name: PGCM__NODE__NAME, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
- {name: PGCM__NODE__ADDRESS, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: status.podIP}}}
{{- include "pgcm.variables" $all }}
{{- end }}

{{/* The fields that all pods have. Takes the root, the component, and the user's fields. */}}
{{- define "pgcm.pod" -}}
{{- $root := first . -}}
{{- $secrets := list }}
{{- range $root.Values.images.pullSecrets }}{{ $secrets = append $secrets (dict "name" .) }}{{ end }}
{{- $spread := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway"
      "labelSelector" (dict "matchLabels" (include "pgcm.labels" (initial .) | fromYaml)) -}}
{{- mergeOverwrite (dict "enableServiceLinks" false "imagePullSecrets" $secrets "topologySpreadConstraints" (list $spread)
      "securityContext" (deepCopy $root.Values.podSecurityContext)) (last .) | toYaml }}
{{- end }}

{{/* Lets a drain of nodes take one pod of a component at a time. Takes the root and the component. */}}
{{- define "pgcm.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ (first .).Release.Name }}-{{ last . }}
  labels: {{- include "pgcm.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "pgcm.labels" . | nindent 6 }}
{{- end }}

{{- define "pgcm.passwords" }}{{ .Values.postgres.passwordsSecret | default (printf "%s-passwords" .Release.Name) }}{{ end }}
{{- define "pgcm.nodeSecret" }}{{ .Values.certificates.nodeSecret | default (printf "%s-node-tls" .Release.Name) }}{{ end }}

{{/* The service account of an existing cluster's pods. */}}
{{- define "pgcm.theirAccount" }}
{{- with .Values.existing }}{{ .serviceAccount | default (ternary (print .cluster "-instance") "" (eq .operator "crunchy")) }}{{ end }}
{{- end }}
