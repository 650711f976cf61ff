{{- /* An upgrade finds these Secrets, and keeps their data. */ -}}
{{- if not .Values.certificates.nodeSecret }}
{{- $names := dict "node" (list "*.any.pgcm.invalid") "pooler" (list "*.any.pgcm.invalid" "server-only.pgcm.invalid") }}
{{- $data := dict }}
{{- range $kind := keys $names }}
{{- $_ := set $data $kind (lookup "v1" "Secret" $.Release.Namespace (printf "%s-%s-tls" $.Release.Name $kind)).data }}
{{- end }}
{{- if not (and $data.node $data.pooler) }}
{{- $ca := genCA "pgcm CA" 3653 }}
{{- range $kind, $hosts := $names }}
{{- $own := genSignedCert $kind nil $hosts 3650 $ca }}
{{- $_ := set $data $kind (dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $own.Cert) "tls.key" (b64enc $own.Key)) }}
{{- end }}
{{- end }}
{{- range $kind, $files := $data }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $.Release.Name }}-{{ $kind }}-tls
data: {{- toYaml $files | nindent 2 }}
{{- end }}
{{- end }}
{{- if and .Values.postgres.enabled (not .Values.postgres.passwordsSecret) }}
{{- $old := (lookup "v1" "Secret" .Release.Namespace (include "pgcm.passwords" .)).data | default dict }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "pgcm.passwords" . }}
  annotations:
    # The volumes outlive the release, and their roles have these passwords.
    helm.sh/resource-policy: keep
# A tool that only renders the chart makes new passwords each time. They must not replace these.
immutable: true
data:
  {{- range list "superuser" "replication" "api" "app" "pooler" }}
  {{ . }}: {{ get $old . | default (randAlphaNum 32 | b64enc) | quote }}
  {{- end }}
{{- end }}
