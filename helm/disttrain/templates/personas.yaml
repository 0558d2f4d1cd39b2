{{- if and .Values.rbac.create .Values.rbac.personas.create }}
{{- $name := include "disttrain.fullname" . }}
{{- $aggregate := .Values.rbac.personas.aggregate }}
# Read-only access to jobs and the logs of their pods, but not to their volumes.
# The roles match disttrain.sdk.permissions. The first two need only a RoleBinding in the jobs' namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-viewer
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    {{- if $aggregate }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- end }}
rules:
  - apiGroups: [disttrain.dev]
    resources: [disttrainjobs]
    verbs: [get, list, watch]
  - apiGroups: [disttrain.dev]
    resources: [disttrainjobs/status]
    verbs: [get]
  - apiGroups: [disttrain.dev]
    resources: [trainruntimes]
    verbs: [get, list]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods/log, persistentvolumeclaims]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch]
---
# For users who run jobs. They can create and enter any pod in the namespace, and so use its Secrets and claims. Only
# the namespace's Pod Security level limits such pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-editor
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    {{- if $aggregate }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    {{- end }}
rules:
  - apiGroups: [disttrain.dev]
    resources: [disttrainjobs]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  - apiGroups: [disttrain.dev]
    resources: [disttrainjobs/status]
    verbs: [get]
  - apiGroups: [disttrain.dev]
    resources: [trainruntimes]
    verbs: [get, list]
  - apiGroups: [disttrain.dev]
    resources: [disttrainjobs/scale]
    verbs: [get, update, patch]
  # `run`, `ls`, `cp`, `checkpoints` and `logs` reach a claim through a short-lived pod.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, delete]
  - apiGroups: [""]
    resources: [pods/exec]
    verbs: [get, create]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch]
  # Optional. `explain` checks that a job's queue exists.
  - apiGroups: [kueue.x-k8s.io]
    resources: [localqueues]
    verbs: [list]
  # `run` creates a job's claim. It outlives the job, and a user who can create jobs can already erase any claim.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, create, delete]
  # For `doctor`.
  - apiGroups: [""]
    resources: [resourcequotas, limitranges]
    verbs: [list]
---
# For those who write runtimes. A RoleBinding covers the TrainRuntimes of one namespace.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-runtime-admin
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
    {{- if $aggregate }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    {{- end }}
rules:
  - apiGroups: [disttrain.dev]
    resources: [trainruntimes, clustertrainruntimes]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
{{- if .Values.rbac.clientGroups }}
---
# A RoleBinding cannot grant this. It reveals little, because a job shows its runtime in its status and its pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-runtime-viewer
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
rules:
  - apiGroups: [disttrain.dev]
    resources: [clustertrainruntimes]
    verbs: [get, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}-runtime-viewer
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}-runtime-viewer
subjects:
  {{- range .Values.rbac.clientGroups }}
  - apiGroup: rbac.authorization.k8s.io
    kind: Group
    name: {{ . | quote }}
  {{- end }}
{{- end }}
---
# Optional, with a ClusterRoleBinding. It lets `doctor` check GPUs and storage, and `run` choose a StorageClass.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-cluster-viewer
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses]
    verbs: [list]
  - apiGroups: [resource.k8s.io]
    resources: [deviceclasses]
    verbs: [list]
{{- end }}
