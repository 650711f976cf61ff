{{/*
What the pods of an existing cluster get. None of it needs the release, so they also start after `helm uninstall`.

Fields that the API server would fill in are written out. Zalando's operator would take them for a change, and replace
the pods at each of its runs.
*/}}

{{/* The fields of each container that pgcm adds. */}}
{{- define "pgcm.added" -}}
{{- /* In a pod without fsGroup, the files of Secrets belong to the group 0. */}}
{{- $context := set (deepCopy .Values.securityContext) "runAsGroup" 0 }}
{{- if $context.runAsNonRoot }}{{ $_ := set $context "runAsUser" .Values.existing.uid }}{{ end -}}
image: {{ .Values.images.pooler | quote }}
imagePullPolicy: {{ .Values.images.pullPolicy }}
resources: {{ toJson .Values.supervise.resources }}
securityContext: {{ toJson $context }}
{{- end }}

{{/* The container with supervise, without its mounts. Takes the root, and more variables. */}}
{{- define "pgcm.sidecar" -}}
- name: pgcm
  {{- include "pgcm.added" (first .) | nindent 2 }}
  args: [supervise]
  env:
    {{- $usual := dict "PGCM__PGBOUNCER__ADMIN_SOCKETS" "[]" "PGCM__FAILOVER__HOLD_FOR_MANAGER" true }}
    {{- include "pgcm.settings" (list (first .) (merge (last .) $usual)) | nindent 4 }}
  ports:
    - {name: pgcm-supervise, containerPort: 9446, protocol: TCP}
{{- end }}

{{/* One container that copies the hook, and a native sidecar, which ends after Patroni. */}}
{{- define "pgcm.initContainers" -}}
{{- $existing := .Values.existing -}}
- name: pgcm-hook
  {{- include "pgcm.added" . | nindent 2 }}
  args: [install-hook, /opt/pgcm, /command]
  volumeMounts:
    - {name: pgcm-program, mountPath: /opt/pgcm}
    - {name: pgcm-command, mountPath: /command}
{{ include "pgcm.sidecar" (list . (dict "PGCM__POSTGRES__SOCKET_DIR" "/socket")) }}
  restartPolicy: Always
  volumeMounts:
    - {name: {{ $existing.dataVolume }}, mountPath: {{ $existing.dataPath | quote }}}
    - {name: {{ $existing.socketVolume | default "pgcm-socket" }}, mountPath: /socket}
    - {name: pgcm-run, mountPath: /run/pgcm}
    - {name: pgcm-secrets, mountPath: /secrets}
{{- end }}

{{/* Their volumes, in the form of Zalando's operator. Patroni's container mounts those without targetContainers. */}}
{{- define "pgcm.volumes" -}}
- {name: pgcm-run, mountPath: /run/pgcm, volumeSource: {emptyDir: {medium: Memory}}}
- {name: pgcm-program, mountPath: /opt/pgcm, volumeSource: {emptyDir: {}}}
- {name: pgcm-command, mountPath: /usr/bin/pgcm, subPath: pgcm, volumeSource: {emptyDir: {}}}
{{- if not .Values.existing.socketVolume }}
- {name: pgcm-socket, mountPath: {{ .Values.existing.socketPath | quote }}, volumeSource: {emptyDir: {medium: Memory}}}
{{- end }}
- name: pgcm-secrets
  mountPath: /secrets
  targetContainers: [pgcm]
  volumeSource:
    projected:
      defaultMode: 288
      sources:
        - secret: {name: {{ include "pgcm.nodeSecret" . }}, optional: true}
        - secret: {name: {{ .Release.Name }}-patroni-api, optional: true}
{{- end }}

{{/* Settings of Patroni that last only in the manifest of an operator. */}}
{{- define "pgcm.advice" -}}
# Recommended: without it, Patroni demotes the primary when the API server is away.
failsafe_mode: true
# Recommended: `pgcm failover` would switch it on for the move, and the operator can undo that at any time.
synchronous_mode: true
{{- end }}
