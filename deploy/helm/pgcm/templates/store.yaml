{{- $store := printf "%s-store" .Release.Name }}
{{- range list $store (printf "%s-archive" $store) }}
---
# pgcm writes the data.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ . }}
  labels:
    pgcm/store: {{ $store }}
    {{- include "pgcm.labels" (list $ "store") | nindent 4 }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $store }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $store }}, {{ $store }}-archive]
    verbs: [get, watch, patch, create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $store }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $store }}}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-pooler}
  - {kind: ServiceAccount, name: {{ include "pgcm.theirAccount" . | default (printf "%s-postgres" .Release.Name) }}}
