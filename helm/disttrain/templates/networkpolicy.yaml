{{- if .Values.networkPolicy.enabled }}
# Restricts ingress only. Egress is left open because the API server's address depends on the cluster.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "disttrain.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "disttrain.operatorSelector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Worker agents and the pod of `helm test`.
    - from:
        - namespaceSelector: {}
          podSelector:
            matchExpressions:
              - {key: disttrain.dev/job, operator: Exists}
        - podSelector:
            matchLabels:
              {{- include "disttrain.selectorLabels" . | nindent 14 }}
              app.kubernetes.io/component: test
      ports:
        - port: stream
        - port: 15008  # Istio's ambient mesh tunnels the stream through this port.
    {{- $hostNetwork := false }}
    {{- range .Values.podPermissions }}
    {{- $hostNetwork = or $hostNetwork .hostNetwork .privileged }}
    {{- end }}
    {{- if $hostNetwork }}
    # Agents with host networking have their node's address, which no pod selector matches. They still need a token.
    - ports:
        - port: stream
    {{- end }}
    # Prometheus and the pod of `helm test`. A NetworkPolicy never blocks the kubelet's probes.
    - ports:
        - port: http
      from:
        {{- with .Values.networkPolicy.metricsFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        - podSelector:
            matchLabels:
              {{- include "disttrain.selectorLabels" . | nindent 14 }}
              app.kubernetes.io/component: test
{{- end }}
