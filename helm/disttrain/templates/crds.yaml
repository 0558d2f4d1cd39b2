{{- /* The CRD is a template because Helm never upgrades a chart's crds/ directory.
The chart has the real files and the repository's crds/ links to them, because Flux drops symbolic links. */}}
{{- if .Values.crds.enabled }}
{{- range $path, $_ := .Files.Glob "files/crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- $labels := merge (include "disttrain.labels" $ | fromYaml) (get $crd.metadata "labels" | default dict) }}
{{- $annotations := get $crd.metadata "annotations" | default dict }}
{{- if $.Values.crds.keep }}
{{- $annotations = merge (dict "helm.sh/resource-policy" "keep") $annotations }}
{{- end }}
{{- $metadata := merge (dict "labels" $labels) $crd.metadata }}
{{- if $annotations }}
{{- $metadata = merge (dict "annotations" $annotations) $metadata }}
{{- end }}
---
{{ toYaml (merge (dict "metadata" $metadata) $crd) }}
{{- end }}
{{- end }}
