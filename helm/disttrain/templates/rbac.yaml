{{- /* The operator's minimal permissions. They exclude Secrets, exec, changes to nodes, roles and webhooks. */}}
{{- define "disttrain.rules" -}}
# Read jobs, delete them after ttlSecondsAfterFinished, and write their status.
- apiGroups: [disttrain.dev]
  resources: [disttrainjobs]
  verbs: [get, list, watch, delete]
- apiGroups: [disttrain.dev]
  resources: [disttrainjobs/status]
  verbs: [update]
# Required to set blockOwnerDeletion if OwnerReferencesPermissionEnforcement is enabled.
- apiGroups: [disttrain.dev]
  resources: [disttrainjobs/finalizers]
  verbs: [update]
# The runtime that a job refers to.
- apiGroups: [disttrain.dev]
  resources: [trainruntimes]
  verbs: [get]
# The objects that a job consists of.
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch, create, update, delete]  # An update stops sidecars, passes on a new CA or labels rank 0.
- apiGroups: [""]
  resources: [services, persistentvolumeclaims]
  verbs: [get, create]
# For spec.checkpoint.volume.whenDeleted. The admission policy limits deletions to the claims that were created with it.
# An update expands a claim, or removes that label from a claim that a later job wants to keep.
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [update, delete]
{{- if .Values.jobDisruptionBudget.enabled }}
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, create, update, delete]
{{- end }}
{{- $groups := dict "kubernetes" "scheduling.k8s.io" "volcano" "scheduling.volcano.sh" "kai" "scheduling.run.ai" "coscheduling" "scheduling.x-k8s.io" }}
{{- with get $groups .Values.gang.scheduler }}
- apiGroups: [{{ . }}]
  resources: [podgroups]
  verbs: [get, create, update, delete]
{{- end }}
{{- if .Values.jobNetworkPolicy.enabled }}
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [get, create, update, delete]
{{- end }}
# Kueue. The operator updates a job only to set its queue label, and the finalizer for whenDeleted.
- apiGroups: [kueue.x-k8s.io]
  resources: [workloads]
  verbs: [get, watch, create, update, delete]
- apiGroups: [kueue.x-k8s.io]
  resources: [workloads/status]
  verbs: [update]
- apiGroups: [kueue.x-k8s.io]
  resources: [localqueues]
  verbs: [get]
- apiGroups: [disttrain.dev]
  resources: [disttrainjobs]
  verbs: [update]
# Events for `kubectl describe`.
- apiGroups: [""]
  resources: [events]
  verbs: [create]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [list]  # The list shows whether an autoscaler is adding a node, and why a volume does not mount.
{{- end }}
{{- if .Values.rbac.create }}
{{- $name := include "disttrain.fullname" . }}
{{- $global := include "disttrain.clusterRoleName" . }}
{{- $account := dict "kind" "ServiceAccount" "name" (include "disttrain.serviceAccountName" .) "namespace" .Release.Namespace }}
{{- $labels := include "disttrain.labels" . }}
# Agents authenticate with a token that only the API server can verify.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}-token-review
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}-token-review
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $global }}-token-review
subjects:
  - {{- toYaml $account | nindent 4 }}
---
# Jobs in every namespace can refer to a ClusterTrainRuntime.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}-runtimes
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [disttrain.dev]
    resources: [clustertrainruntimes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}-runtimes
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $global }}-runtimes
subjects:
  - {{- toYaml $account | nindent 4 }}
{{- if or (.Values.unhealthyNodes).conditions (.Values.unhealthyNodes).taints }}
---
# Workers move off nodes that have a condition or taint in unhealthyNodes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}-nodes
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}-nodes
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $global }}-nodes
subjects:
  - {{- toYaml $account | nindent 4 }}
{{- end }}
---
# A Workload needs the value of its priority class, and its pods need the node labels of its flavors.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}-queueing
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [kueue.x-k8s.io]
    resources: [resourceflavors, workloadpriorityclasses]
    verbs: [get]
  - apiGroups: [scheduling.k8s.io]
    resources: [priorityclasses]
    verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}-queueing
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $global }}-queueing
subjects:
  - {{- toYaml $account | nindent 4 }}
---
# Leader election and node records, in the operator's own namespace only. `create` cannot be restricted to a name.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-lease
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [{{ include "disttrain.leaseName" . }}]
    verbs: [get, update]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ include "disttrain.leaseName" . }}-nodes]
    verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-lease
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-lease
subjects:
  - {{- toYaml $account | nindent 4 }}
{{- range $namespace := .Values.watchNamespaces | uniq }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $global }}
  namespace: {{ $namespace }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  {{- include "disttrain.rules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $global }}
  namespace: {{ $namespace }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $global }}
subjects:
  - {{- toYaml $account | nindent 4 }}
{{- else }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $global }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  {{- include "disttrain.rules" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $global }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $global }}
subjects:
  - {{- toYaml $account | nindent 4 }}
{{- end }}
{{- end }}
