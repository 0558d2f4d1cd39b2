{{- include "disttrain.check" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "disttrain.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    app.kubernetes.io/component: operator
spec:
  replicas: {{ .Values.replicaCount }}
  revisionHistoryLimit: 3
  selector:
    matchLabels:
      {{- include "disttrain.operatorSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "disttrain.operatorSelector" . | nindent 8 }}
        {{- with .Values.commonLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: operator
        {{- if not .Values.tls.existingSecret }}
        disttrain.dev/tls-checksum: {{ include "disttrain.tls" . | sha256sum }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "disttrain.serviceAccountName" . }}
      automountServiceAccountToken: true
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "disttrain.podSecurityContext" . | nindent 8 }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      containers:
        - name: operator
          image: {{ include "disttrain.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            {{- include "disttrain.containerSecurityContext" . | nindent 12 }}
          env:
            - name: DISTTRAIN_OPERATOR_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DISTTRAIN_OPERATOR_POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: DISTTRAIN_STREAM_URL
              value: wss://{{ include "disttrain.streamService" . }}.{{ .Release.Namespace }}.svc:{{ .Values.stream.port }}
            - name: DISTTRAIN_RUNTIME_IMAGE
              value: {{ include "disttrain.runtimeImage" . }}
            - name: DISTTRAIN_RUNTIME_PULL_POLICY
              value: {{ .Values.image.pullPolicy }}
            - name: DISTTRAIN_RUNTIME_PULL_SECRETS
              value: {{ join "," .Values.runtimeImage.pullSecrets | quote }}
            - name: DISTTRAIN_STREAM_PORT
              value: "8443"
            - name: DISTTRAIN_HEALTH_PORT
              value: "8080"
            - name: DISTTRAIN_TLS_DIR
              value: /etc/disttrain/tls
            - name: DISTTRAIN_WATCH_NAMESPACES
              value: {{ join "," .Values.watchNamespaces | quote }}
            - name: DISTTRAIN_TRUSTED_NODES
              value: {{ join "," .Values.trustedNodes | quote }}
            - name: DISTTRAIN_UNHEALTHY_CONDITIONS
              value: {{ join "," (.Values.unhealthyNodes).conditions | quote }}
            - name: DISTTRAIN_UNHEALTHY_TAINTS
              value: {{ join "," (.Values.unhealthyNodes).taints | quote }}
            - name: DISTTRAIN_MAX_HOLD
              value: {{ .Values.maxHoldSeconds | int64 | quote }}
            - name: DISTTRAIN_MAX_CLAIM_SIZE
              value: {{ .Values.claimExpansionLimit | default "0" | quote }}
            - name: DISTTRAIN_GANG_SCHEDULER
              value: {{ .Values.gang.scheduler | quote }}
            - name: DISTTRAIN_GANG_SCHEDULER_NAME
              value: {{ .Values.gang.schedulerName | quote }}
            {{- with include "disttrain.kaiTopologyName" . }}
            - name: DISTTRAIN_GANG_NODE_TOPOLOGY
              value: {{ . }}
            {{- end }}
            - name: DISTTRAIN_GANG_TIMEOUT
              value: {{ .Values.gang.timeoutSeconds | int | quote }}
            - name: DISTTRAIN_GANG_RECOVERY_TIMEOUT
              value: {{ .Values.gang.recoveryTimeoutSeconds | int | quote }}
            - name: DISTTRAIN_DISRUPTION_BUDGETS
              value: {{ .Values.jobDisruptionBudget.enabled | quote }}
            - name: DISTTRAIN_JOB_INGRESS
              value: {{ ternary (toJson .Values.jobNetworkPolicy.extraIngress) "null" .Values.jobNetworkPolicy.enabled | quote }}
            - name: DISTTRAIN_ASSIGNED_USER_IDS
              value: {{ .Values.assignedUserIds | default false | quote }}
            - name: DISTTRAIN_POD_PERMISSIONS
              value: {{ toJson .Values.podPermissions | quote }}
            - name: DISTTRAIN_METRICS_MAX_JOBS
              value: {{ .Values.metrics.maxJobs | int | quote }}
            - name: DISTTRAIN_LEASE_NAME
              value: {{ include "disttrain.leaseName" . }}
            - name: DISTTRAIN_LOG_LEVEL
              value: {{ .Values.log.level }}
            - name: DISTTRAIN_LOG_FORMAT
              value: {{ .Values.log.format }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: stream
              containerPort: 8443
            - name: http
              containerPort: 8080
          # The startup and liveness probes are lenient. Training continues without the operator, so a slow one can wait.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: tls
              mountPath: /etc/disttrain/tls
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tls
          secret:
            secretName: {{ include "disttrain.tlsSecret" . }}
            defaultMode: 0440
        - name: tmp
          emptyDir:
            sizeLimit: 64Mi
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # Prefer different nodes, so that one node failure does not stop both replicas.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "disttrain.operatorSelector" . | nindent 14 }}
