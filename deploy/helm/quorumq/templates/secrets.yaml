{{- /*
The CA and the root token, unless the values name others. Both outlive the release, like its volumes.

An upgrade finds them with lookup, which `helm template` cannot do. They are immutable, so that
Kubernetes rejects the new ones of such a rendering, which would lock out all nodes and clients.
*/}}
{{- $generated := dict }}
{{- if include "quorumq.issuesCertificates" . }}
  {{- $name := (include "quorumq.caSecret" . | fromYaml).name }}
  {{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
  {{- if not $data }}
    {{- $ca := genCAWithKey (printf "quorumq CA %s" (randAlphaNum 8)) 3650 (genPrivateKey "ecdsa") }}
    {{- $data = dict "ca.pem" (b64enc $ca.Cert) "ca.key" (b64enc $ca.Key) }}
  {{- end }}
  {{- $_ := set $generated $name $data }}
{{- end }}
{{- if and (include "quorumq.authSecret" .) (not .Values.auth.secretName) }}
  {{- $name := include "quorumq.authSecret" . }}
  {{- $data := (lookup "v1" "Secret" .Release.Namespace $name).data }}
  {{- $_ := set $generated $name ($data | default (dict "root.token" (randAlphaNum 43 | b64enc))) }}
{{- end }}
{{- range $name, $data := $generated }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels: {{- include "quorumq.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data: {{- toYaml $data | nindent 2 }}
{{- end }}
