{{- $manager := .Values.tls.certManager | default dict }}
{{- if and (include "quorumq.hasTls" .) $manager.enabled $manager.issuerRef }}
{{- $name := include "quorumq.name" . }}
{{- $hosts := include "quorumq.certifiedHosts" . | fromJsonArray }}
{{- range $id := untilStep 1 (add1 .Values.replicas | int) 1 }}
{{- $names := dict }}
{{- range $hosts }}
  {{- $host := replace "$(QUORUMQ_NODE_ID)" (toString $id) . }}
  {{- $field := ternary "ipAddresses" "dnsNames" (regexMatch "^[0-9.]+$|:" $host) }}
  {{- $_ := set $names $field (append (get $names $field | default list) $host) }}
{{- end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $id }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "quorumq.labels" $ | nindent 4 }}
spec:
  secretName: {{ $.Values.tls.secretName }}-{{ $id }}
  issuerRef: {{- toYaml $manager.issuerRef | nindent 4 }}
  # The default of 90 days is renewed just when the alert on its expiry fires.
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth, client auth]
  commonName: {{ $name }}-{{ $id }}
  uris: ["urn:quorumq:node:{{ $id }}"]
  {{- toYaml $names | nindent 2 }}
{{- end }}
{{- end }}
