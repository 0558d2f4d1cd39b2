{{- /* A released chart has published images and lacks this file. Without a cluster, as in `helm lint`, the lookup finds nothing. */ -}}
{{- if and (eq .Values.image.repository "local.invalid/disttrain/operator") (not .Values.image.tag) (not .Values.image.digest) }}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
{{- fail (printf "image.repository is not set, and no image of disttrain is published. Install with `--set image.repository=REGISTRY/operator` if you have the operator's image with the tag %s, and add `--set image.tag=TAG` for another tag. The installation guide explains how to build that image." .Chart.AppVersion) }}
{{- end }}
{{- end }}
