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
  {{- if and (get $.Values.tls $name) (not (include "quorumq.hasTls" $)) }}
    {{- fail (printf "tls.%s needs TLS, but tls.mode is disabled" $name) }}
  {{- end }}
{{- end }}

{{- /* A pod that begins to require TLS or a login cannot work with the pods and clients that still run. */}}
{{- with (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "quorumq.name" .)).spec }}
  {{- $running := dict }}
  {{- range (first .template.spec.containers).env }}
    {{- $_ := set $running .name .value }}
  {{- end }}
  {{- $hasOwnCertificates := false }}
  {{- range .template.spec.volumes }}
    {{- if and (eq .name "tls") (not (hasKey . "emptyDir")) }}
      {{- $hasOwnCertificates = true }}
    {{- end }}
  {{- end }}
  {{- $keep := list }}
  {{- if include "quorumq.issuesCertificates" $ }}
    {{- if $hasOwnCertificates }}
      {{- fail "the running pods would not trust certificates from the chart's CA; set tls.secretName as before" }}
    {{- else if and (not $running.QUORUMQ_TLS_MODE) (ne $.Values.tls.mode "allowed") }}
      {{- $keep = append $keep "tls.mode=disabled" }}
    {{- end }}
  {{- end }}
  {{- $isOpen := eq ($running.QUORUMQ_AUTH_MODE | default "disabled") "disabled" }}
  {{- if and $isOpen (eq $.Values.auth.mode "required") (not $.Values.auth.secretName) }}
    {{- $keep = append $keep "auth.mode=disabled" }}
  {{- end }}
  {{- with $keep }}
    {{- fail (printf "the running pods lack the TLS or the logins that these values require, and cannot change in one step. To keep them as they are, set %s. To secure them without downtime, see docs/operate/deployment.md#updating" (join "," .)) }}
  {{- end }}
{{- end }}

{{- if eq .Values.auth.mode "required" }}
  {{- $isWaived := has (toString (.Values.settings).auth_allow_plaintext_peers) (list "true" "1") }}
  {{- if and (ne .Values.tls.mode "required") (not $isWaived) }}
    {{- fail "without tls.mode=required, any pod could join as a node and read all data without a login. If only the nodes can reach port 9500, set settings.auth_allow_plaintext_peers=true; for a cluster without logins, set auth.mode=disabled" }}
  {{- end }}
  {{- if and (.Values.serviceMonitor).enabled (not .Values.serviceMonitor.secretName) }}
    {{- fail "Prometheus needs a login; set serviceMonitor.secretName, as in docs/operate/deployment.md#monitoring" }}
  {{- end }}
{{- end }}

{{- /* lookup finds nothing under `helm template`, or if the Secret is created later. */ -}}
{{- with (.Values.encryption).secretName }}
  {{- $files := (lookup "v1" "Secret" $.Release.Namespace .).data }}
  {{- if and $files (not (hasKey $files "keys")) }}
    {{- fail (printf "Secret %s lacks the key file, which must be named keys" .) }}
  {{- end }}
{{- end }}
{{- if and (include "quorumq.hasTls" .) .Values.tls.secretName (not $manager.enabled) }}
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
