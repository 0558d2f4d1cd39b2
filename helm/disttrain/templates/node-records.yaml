{{- /* The operator and `disttrain nodes clear` write the data. The chart sets none, so an upgrade keeps it. */}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "disttrain.leaseName" . }}-nodes
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
