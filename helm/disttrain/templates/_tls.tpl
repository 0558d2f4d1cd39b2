{{/*
The stream's certificates in base64, taken from the existing Secret or newly generated. They are cached in .Values,
because the Secret and the Deployment's checksum must use the same certificates within one rendering.
*/}}
{{- define "disttrain.tls" -}}
{{- if not (hasKey .Values "_tls") }}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace (include "disttrain.tlsSecret" .)) | default dict }}
{{- $data := get $existing "data" | default dict }}
{{- if and (hasKey $data "tls.crt") (hasKey $data "tls.key") (hasKey $data "ca.crt") }}
{{- $_ := set .Values "_tls" (pick $data "tls.crt" "tls.key" "ca.crt") }}
{{- else }}
{{- $service := include "disttrain.streamService" . }}
{{- $host := printf "%s.%s" $service .Release.Namespace }}
{{- $names := list $service $host (printf "%s.svc" $host) (printf "%s.svc.%s" $host .Values.clusterDomain) }}
{{- $days := int .Values.tls.validityDays }}
{{- $ca := genCA (printf "%s-ca" (include "disttrain.fullname" .)) $days }}
{{- $pair := genSignedCert $service nil $names $days $ca }}
{{- $_ := set .Values "_tls" (dict "tls.crt" (b64enc $pair.Cert) "tls.key" (b64enc $pair.Key) "ca.crt" (b64enc $ca.Cert)) }}
{{- end }}
{{- end }}
{{- toYaml .Values._tls }}
{{- end }}
