# `helm test` checks that the operator is ready, the stream uses the chart's certificate, and the API is served.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "disttrain.fullname" . }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 120
  # The test needs only the API discovery that every account is allowed.
  serviceAccountName: {{ include "disttrain.testAccountName" . }}
  automountServiceAccountToken: true
  {{- with .Values.imagePullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  securityContext:
    {{- include "disttrain.podSecurityContext" . | nindent 4 }}
  containers:
    - name: test
      image: {{ include "disttrain.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [python, -c]
      args:
        - |
          {{- .Files.Get "files/check_release.py" | nindent 10 }}
      securityContext:
        {{- include "disttrain.containerSecurityContext" . | nindent 8 }}
      env:
        - name: HEALTH_URL
          value: http://{{ include "disttrain.metricsService" . }}.{{ .Release.Namespace }}.svc:8080
        - name: STREAM_URL
          value: https://{{ include "disttrain.streamService" . }}.{{ .Release.Namespace }}.svc:{{ .Values.stream.port }}
        - name: STREAM_CA
          value: /etc/disttrain/tls/ca.crt
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 128Mi}
      volumeMounts:
        - name: tls
          mountPath: /etc/disttrain/tls
          readOnly: true
  volumes:
    - name: tls
      secret:
        secretName: {{ include "disttrain.tlsSecret" . }}
        defaultMode: 0440
        items:
          - {key: ca.crt, path: ca.crt}
  {{- with .Values.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
