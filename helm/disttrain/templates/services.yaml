# The endpoint that worker agents connect to.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "disttrain.streamService" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    app.kubernetes.io/component: stream
  {{- with .Values.stream.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "disttrain.operatorSelector" . | nindent 4 }}
  ports:
    - name: stream
      port: {{ .Values.stream.port }}
      targetPort: stream
---
# Metrics and health.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "disttrain.metricsService" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    app.kubernetes.io/component: metrics
  {{- with .Values.metrics.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- include "disttrain.operatorSelector" . | nindent 4 }}
  ports:
    - name: http
      port: 8080
      targetPort: http
