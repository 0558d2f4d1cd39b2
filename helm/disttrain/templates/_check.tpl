{{/* Checks that the JSON schema could enforce, but only with an unclear error message. */}}
{{- define "disttrain.check" -}}
{{- range .Values.extraEnv }}
{{- if hasPrefix "DISTTRAIN_" .name }}
{{- fail (printf "extraEnv: %s is reserved for the chart; set the corresponding chart value instead (see values.yaml)" .name) }}
{{- end }}
{{- end }}
{{- $reserved := list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "app.kubernetes.io/component" "helm.sh/chart" }}
{{- range $value, $labels := dict "commonLabels" .Values.commonLabels "podLabels" .Values.podLabels "metrics.podMonitor.labels" .Values.metrics.podMonitor.labels "metrics.serviceMonitor.labels" .Values.metrics.serviceMonitor.labels "metrics.prometheusRule.labels" .Values.metrics.prometheusRule.labels }}
{{- range $key, $_ := $labels }}
{{- if has $key $reserved }}
{{- fail (printf "%s: %s is set by the chart; choose another label" $value $key) }}
{{- end }}
{{- if and (ne $value "commonLabels") (hasKey $.Values.commonLabels $key) }}
{{- fail (printf "%s: %s is already in commonLabels; set it in one place" $value $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
