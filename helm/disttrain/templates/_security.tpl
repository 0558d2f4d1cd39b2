{{/* The `restricted` Pod Security Standard, for every pod of the chart. */}}

{{- define "disttrain.containerSecurityContext" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
runAsNonRoot: true
capabilities:
  drop: [ALL]
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "disttrain.podSecurityContext" -}}
runAsNonRoot: true
{{- with and (not .Values.assignedUserIds) .Values.runAsUser }}
runAsUser: {{ int64 . }}
runAsGroup: {{ int64 . }}
fsGroup: {{ int64 . }}
{{- end }}
seccompProfile:
  type: RuntimeDefault
{{- end }}
