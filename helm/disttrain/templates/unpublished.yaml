{{- /* A released chart has published images and lacks this file. Without a cluster, as in `helm lint`, the lookup finds nothing. */ -}}
{{- if and (eq .Values.image.repository "docker.io/disttrain/operator") (not .Values.image.tag) (not .Values.image.digest) }}
{{- if lookup "v1" "Namespace" "" "kube-system" }}
{{- fail (printf "image.repository is not set, and no image of disttrain is published. Run `docker build --target operator --tag REGISTRY/operator:%s --push .` in the repository, and install with `--set image.repository=REGISTRY/operator`. `make deploy IMAGE_REGISTRY=REGISTRY` does both." .Chart.AppVersion) }}
{{- end }}
{{- end }}
