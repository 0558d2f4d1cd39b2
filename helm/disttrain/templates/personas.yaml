{{- if and .Values.rbac.create .Values.rbac.personas.create }}
{{- $name := include "disttrain.fullname" . }}
{{- $aggregate := .Values.rbac.personas.aggregate }}
# Read-only access to jobs.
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
---
# For users who run jobs. This is equivalent to creating pods: a job can run any image with the namespace's Secrets and
# claims, within the limits of the namespace's Pod Security level.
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
    resources: [disttrainjobs/scale]
    verbs: [get, update, patch]
  # Claims outlive their jobs. A user who can create jobs can already erase any claim in the namespace.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, delete]
---
# For `disttrain describe` and `disttrain logs`. It does not allow exec and is never aggregated.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}-debugger
  labels:
    {{- include "disttrain.labels" . | nindent 4 }}
rules:
  - apiGroups: [disttrain.dev]
    resources: [disttrainjobs]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods, events, persistentvolumeclaims]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [pods/log]
    verbs: [get]
{{- end }}
