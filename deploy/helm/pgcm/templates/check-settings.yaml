{{- /* Postgres must start without pgcm, so a wrong setting would otherwise be rolled out to all its pods. */ -}}
{{- if or .Values.settings .Values.pooler.settings }}
{{- $variables := dict }}
{{- range $key, $value := .Values.pooler.settings }}{{ $_ := set $variables (print "PGBOUNCER__" $key) $value }}{{ end }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-check-settings
  labels: {{- include "pgcm.labels" (list . "check") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  {{- include "pgcm.pod" (list . "check" .Values.pooler.pod) | nindent 2 }}
  restartPolicy: Never
  activeDeadlineSeconds: 240
  automountServiceAccountToken: false
  containers:
    - name: pgcm
      image: {{ .Values.images.pooler | quote }}
      imagePullPolicy: {{ .Values.images.pullPolicy }}
      args: [check]
      env:
        {{- include "pgcm.settings" (list . dict) | nindent 8 }}
        {{- include "pgcm.variables" $variables | trim | nindent 8 }}
      resources: {{ toJson .Values.pooler.resources }}
      securityContext: {{ toJson .Values.securityContext }}
      volumeMounts:
        - {name: run, mountPath: /run/pgcm}
  volumes:
    - {name: run, emptyDir: {medium: Memory}}
{{- end }}
