{{- /* Nothing in the patch needs the release, so the pods also start after `helm uninstall`. */ -}}
{{- if not .Values.postgres.enabled }}
{{- $existing := .Values.existing }}
{{- /* In a pod without fsGroup, the files of Secrets belong to the group 0. */}}
{{- $context := set (deepCopy .Values.securityContext) "runAsGroup" 0 }}
{{- if $context.runAsNonRoot }}{{ $_ := set $context "runAsUser" $existing.uid }}{{ end }}
{{- $socket := $existing.socketVolume | default "pgcm-socket" }}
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
          initContainers:
            - name: pgcm-hook
              image: {{ .Values.images.pooler | quote }}
              imagePullPolicy: {{ .Values.images.pullPolicy }}
              args: [install-hook, /opt/pgcm]
              resources: {{ toJson .Values.supervise.resources }}
              securityContext: {{ toJson $context }}
              volumeMounts:
                - {name: pgcm-program, mountPath: /opt/pgcm}
            - name: pgcm
              restartPolicy: Always
              image: {{ .Values.images.pooler | quote }}
              imagePullPolicy: {{ .Values.images.pullPolicy }}
              args: [supervise]
              env:
                {{- include "pgcm.settings" (list . (dict "PGCM__PGBOUNCER__ADMIN_SOCKETS" "[]"
                      "PGCM__FAILOVER__HOLD_FOR_MANAGER" true "PGCM__POSTGRES__SOCKET_DIR" "/socket")) | nindent 16 }}
              ports:
                - {name: pgcm-supervise, containerPort: 9446}
              resources: {{ toJson .Values.supervise.resources }}
              securityContext: {{ toJson $context }}
              volumeMounts:
                - {name: {{ $existing.dataVolume }}, mountPath: {{ $existing.dataPath | quote }}}
                - {name: {{ $socket }}, mountPath: /socket}
                - {name: pgcm-run, mountPath: /run/pgcm}
                - {name: pgcm-secrets, mountPath: /secrets}
          containers:
            - name: {{ $existing.container }}
              volumeMounts:
                - {name: {{ $socket }}, mountPath: {{ $existing.socketPath | quote }}}
                - {name: pgcm-run, mountPath: /run/pgcm}
                - {name: pgcm-program, mountPath: /opt/pgcm, readOnly: true}
                - {name: pgcm-program, mountPath: /usr/bin/pgcm, subPath: pgcm, readOnly: true}
          volumes:
            {{- if not $existing.socketVolume }}
            - {name: pgcm-socket, emptyDir: {medium: Memory}}
            {{- end }}
            - {name: pgcm-run, emptyDir: {medium: Memory}}
            - {name: pgcm-program, emptyDir: {}}
            - name: pgcm-secrets
              projected:
                defaultMode: 0440
                sources:
                  - secret: {name: {{ include "pgcm.nodeSecret" . }}, optional: true}
                  - secret: {name: {{ .Release.Name }}-patroni-api, optional: true}
{{- end }}
