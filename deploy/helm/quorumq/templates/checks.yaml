{{- /* Rejects mistakes that would otherwise appear as crashing pods. Renders nothing. */ -}}
{{- $managed := include "quorumq.settings" . | fromYaml }}
{{- range $name, $_ := .Values.settings }}
  {{- if and (ne $name "advertise") (or (hasKey $managed $name) (hasPrefix "tls_" $name) (has $name (list "node_id" "peers" "peer_advertise" "workers" "zone"))) }}
    {{- fail (printf "settings.%s is determined by the chart and cannot be set" $name) }}
  {{- end }}
{{- end }}

{{- with ((.Values.kafka).external).advertise }}
  {{- if not $.Values.kafka.enabled }}
    {{- fail "kafka.external.advertise needs kafka.enabled" }}
  {{- end }}
  {{- $isNodePort := eq (toString ($.Values.kafka.external.service).type) "NodePort" }}
  {{- $distinct := ternary (splitList ":" . | last) . $isNodePort }}
  {{- if and (gt (int $.Values.replicas) 1) (not (contains "$(QUORUMQ_NODE_ID)" $distinct)) }}
    {{- fail (printf "kafka.external.advertise must contain $(QUORUMQ_NODE_ID), to give each node its own %s" (ternary "port" "address" $isNodePort)) }}
  {{- end }}
{{- end }}

{{- $manager := .Values.tls.certManager | default dict }}
{{- if and (or $manager.enabled $manager.issuerRef) (not (and $manager.enabled .Values.tls.secretName)) }}
  {{- fail "cert-manager needs both tls.certManager.enabled and tls.secretName" }}
{{- end }}

{{- range $name := list "publicSecretName" "clientCaSecretName" }}
  {{- if and (get $.Values.tls $name) (not $.Values.tls.secretName) }}
    {{- fail (printf "tls.%s needs tls.secretName, for the certificates that identify the nodes" $name) }}
  {{- end }}
{{- end }}

{{- /* lookup finds nothing under `helm template`, or if the Secret is created later. */ -}}
{{- with (.Values.encryption).secretName }}
  {{- $files := (lookup "v1" "Secret" $.Release.Namespace .).data }}
  {{- if and $files (not (hasKey $files "keys")) }}
    {{- fail (printf "Secret %s lacks the key file, which must be named keys" .) }}
  {{- end }}
{{- end }}
{{- if and .Values.tls.secretName (not $manager.enabled) }}
  {{- $secret := .Values.tls.secretName }}
  {{- with (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
    {{- $files := . }}
    {{- if hasKey $files "ca.key" }}
      {{- fail (printf "Secret %s contains ca.key, whose holder can act as any node or user; create it without that file" $secret) }}
    {{- end }}
    {{- if and (hasKey $files "tls.crt") (not (hasKey $files "node-1.pem")) }}
      {{- fail (printf "Secret %s holds one certificate, but each node needs its own; see tls.certManager and tls.publicSecretName" $secret) }}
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
