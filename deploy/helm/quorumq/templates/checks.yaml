{{- /* Rejects mistakes that would otherwise appear as crashing pods. Renders nothing. */ -}}
{{- $managed := include "quorumq.settings" . | fromYaml }}
{{- range $name, $_ := .Values.settings }}
  {{- if and (ne $name "advertise") (or (hasKey $managed $name) (hasPrefix "tls_" $name) (has $name (list "node_id" "peers" "peer_advertise" "workers" "zone"))) }}
    {{- fail (printf "settings.%s is determined by the chart and cannot be set" $name) }}
  {{- end }}
{{- end }}

{{- /* lookup finds nothing under `helm template`, or if the Secret is created later. */ -}}
{{- with (.Values.encryption).secretName }}
  {{- $files := (lookup "v1" "Secret" $.Release.Namespace .).data }}
  {{- if and $files (not (hasKey $files "keys")) }}
    {{- fail (printf "Secret %s lacks the key file, which must be named keys" .) }}
  {{- end }}
{{- end }}
{{- with .Values.tls.secretName }}
  {{- $secret := . }}
  {{- with (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
    {{- $files := . }}
    {{- if hasKey $files "ca.key" }}
      {{- fail (printf "Secret %s contains ca.key, whose holder can act as any node or user; create it without that file" $secret) }}
    {{- end }}
    {{- $needed := list "ca.pem" }}
    {{- range until (int $.Values.replicas) }}
      {{- $needed = concat $needed (list (printf "node-%d.pem" (add1 .)) (printf "node-%d.key" (add1 .))) }}
    {{- end }}
    {{- range $needed }}
      {{- if not (hasKey $files .) }}
        {{- fail (printf "Secret %s lacks %s" $secret .) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
