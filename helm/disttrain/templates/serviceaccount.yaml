{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "disttrain.serviceAccountName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
# For `helm test`. No role is bound to it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "disttrain.testAccountName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
