{{- if not .Values.tls.existingSecret }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "disttrain.tlsSecret" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
  annotations:
    # Running workers trust this CA. Keeping it lets them reconnect after a reinstall.
    helm.sh/resource-policy: keep
    {{- with .Values.tls.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
type: kubernetes.io/tls
data:
  {{- include "disttrain.tls" . | nindent 2 }}
{{- end }}
