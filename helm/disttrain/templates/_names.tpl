{{/* Names and labels. */}}

{{- define "disttrain.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 40 | trimSuffix "-" }}
{{- end }}

{{/* At most 40 characters, so that the name stays valid with any of the chart's suffixes. */}}
{{- define "disttrain.fullname" -}}
{{- if .Values.fullnameOverride }}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" }}
{{- else }}
{{- $name := include "disttrain.name" . }}
{{- if contains $name .Release.Name }}
{{- .Release.Name | trunc 40 | trimSuffix "-" }}
{{- else }}
{{- printf "%s-%s" .Release.Name $name | trunc 40 | trimSuffix "-" }}
{{- end }}
{{- end }}
{{- end }}

{{- define "disttrain.selectorLabels" -}}
app.kubernetes.io/name: {{ include "disttrain.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "disttrain.operatorSelector" -}}
{{ include "disttrain.selectorLabels" . }}
app.kubernetes.io/component: operator
{{- end }}

{{- define "disttrain.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimSuffix "-" }}
{{ include "disttrain.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "disttrain.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
{{- end }}

{{/* Only the repository can differ, so that worker pods always get the runtime of the operator's version. */}}
{{- define "disttrain.runtimeImage" -}}
{{- $repository := .Values.runtimeImage.repository | default .Values.image.repository -}}
{{ $repository }}{{ include "disttrain.image" . | trimPrefix .Values.image.repository }}
{{- end }}

{{/* The trainer image is published next to the operator's, with the same tag. */}}
{{- define "disttrain.defaultImage" -}}
{{- if eq (toString .Values.defaultImage) "none" -}}
{{- else if .Values.defaultImage -}}
{{ .Values.defaultImage }}
{{- else if hasSuffix "operator" .Values.image.repository -}}
{{ trimSuffix "operator" .Values.image.repository }}trainer:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}
{{- end }}

{{- define "disttrain.serviceAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- default (include "disttrain.fullname" .) .Values.serviceAccount.name }}
{{- else }}
{{- default "default" .Values.serviceAccount.name }}
{{- end }}
{{- end }}

{{/* An account without permissions, or the namespace's default account if the chart creates none. */}}
{{- define "disttrain.testAccountName" -}}
{{- if .Values.serviceAccount.create }}
{{- include "disttrain.fullname" . }}-test
{{- else -}}
default
{{- end }}
{{- end }}

{{/* Includes the namespace, so that releases of the same name in different namespaces do not share ClusterRoles. */}}
{{- define "disttrain.clusterRoleName" -}}
{{ .Release.Namespace }}-{{ include "disttrain.fullname" . }}
{{- end }}

{{- define "disttrain.streamService" -}}
{{ include "disttrain.fullname" . }}-stream
{{- end }}

{{- define "disttrain.metricsService" -}}
{{ include "disttrain.fullname" . }}-metrics
{{- end }}

{{- define "disttrain.tlsSecret" -}}
{{- .Values.tls.existingSecret | default (printf "%s-tls" (include "disttrain.fullname" .)) }}
{{- end }}

{{- define "disttrain.leaseName" -}}
{{- .Values.leaderElection.leaseName | default (include "disttrain.fullname" .) }}
{{- end }}

{{- define "disttrain.kaiTopologyName" -}}
{{- if and (eq .Values.gang.scheduler "kai") (.Capabilities.APIVersions.Has "kai.scheduler/v1alpha1/Topology") }}
{{- include "disttrain.clusterRoleName" . }}-nodes
{{- end }}
{{- end }}
