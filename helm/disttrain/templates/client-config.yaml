{{- /* The CLI needs the operator's image before any job exists, and most users may not read the operator's namespace. */}}
{{- $labels := include "disttrain.labels" . }}
{{- range $namespace := .Values.watchNamespaces | default (list "kube-public") | uniq }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: disttrain-client
  namespace: {{ $namespace }}
  labels:
    {{- $labels | nindent 4 }}
data:
  image: {{ include "disttrain.runtimeImage" $ | quote }}
  pullPolicy: {{ $.Values.image.pullPolicy | quote }}
  pullSecrets: {{ join "," $.Values.runtimeImage.pullSecrets | quote }}
  defaultImage: {{ include "disttrain.defaultImage" $ | quote }}
  defaultStorageClass: {{ $.Values.defaultStorageClass | quote }}
  {{- with $.Values.defaultStorage }}
  defaultStorageUrl: {{ .url | default "" | quote }}
  defaultStorageSecret: {{ .secret | default "" | quote }}
  defaultStorageServiceAccount: {{ .serviceAccount | default "" | quote }}
  {{- end }}
  assignedUserIds: {{ $.Values.assignedUserIds | default false | quote }}
  version: {{ $.Chart.AppVersion | quote }}
  operatorNamespace: {{ $.Release.Namespace | quote }}
  operatorName: {{ include "disttrain.fullname" $ | quote }}
  leaseName: {{ include "disttrain.leaseName" $ | quote }}
{{- if and $.Values.rbac.create $.Values.rbac.clientGroups }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: disttrain-client
  namespace: {{ $namespace }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [disttrain-client]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: disttrain-client
  namespace: {{ $namespace }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: disttrain-client
subjects:
  {{- range $.Values.rbac.clientGroups }}
  - apiGroup: rbac.authorization.k8s.io
    kind: Group
    name: {{ . | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- if and .Values.rbac.create .Values.rbac.clientGroups }}
---
# The Lease tells the CLI whether the operator is keeping the status of jobs up to date.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "disttrain.fullname" . }}-heartbeat
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "disttrain.leaseName" . | quote }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "disttrain.fullname" . }}-heartbeat
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "disttrain.fullname" . }}-heartbeat
subjects:
  {{- range .Values.rbac.clientGroups }}
  - apiGroup: rbac.authorization.k8s.io
    kind: Group
    name: {{ . | quote }}
  {{- end }}
{{- end }}
