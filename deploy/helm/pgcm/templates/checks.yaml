{{- /* What the schema cannot say in clear words. */ -}}
{{- $values := .Values }}
{{- if and $values.existing.operator (not $values.existing.cluster) }}
{{- fail "set existing.cluster to the name of your cluster's object for the operator" }}
{{- end }}
{{- if eq $values.postgres.enabled (not (empty (include "pgcm.theirAccount" .))) }}
{{- fail "set either postgres.enabled=true for a new cluster, or existing.serviceAccount to the service account of your Patroni's pods" }}
{{- end }}
{{- if or (not $values.images.pooler) (and $values.postgres.enabled (not $values.images.postgres)) }}
{{- fail "set images.pooler, and for a new cluster images.postgres; `make container-images` builds both" }}
{{- end }}
{{- if not (or $values.postgres.enabled $values.pooler.userlistSecret) }}
{{- fail "set pooler.userlistSecret to a Secret whose key userlist.txt has the users of PgBouncer" }}
{{- end }}
{{- if ne (empty $values.certificates.nodeSecret) (empty $values.certificates.poolerSecret) }}
{{- fail "certificates.nodeSecret and certificates.poolerSecret need the same CA; set both or none" }}
{{- end }}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,37}$" .Release.Name) }}
{{- fail "names of pods and Services begin with that of the release; give at most 38 small letters, digits and hyphens, and a letter first" }}
{{- end }}
