{{- /* KAI needs a Topology to find one node with room for all pods of a job that has a ReadWriteOnce claim. */}}
{{- with include "disttrain.kaiTopologyName" . }}
apiVersion: kai.scheduler/v1alpha1
kind: Topology
metadata:
  name: {{ . }}
  labels:
    {{- include "disttrain.labels" $ | nindent 4 }}
spec:
  levels:
    - nodeLabel: kubernetes.io/hostname
{{- end }}
