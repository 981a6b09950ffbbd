{{/* The length leaves room for the suffixes of Services, pods and revision labels. */}}
{{- define "quorumq.name" -}}
{{- $app := .Values.nameOverride | default "quorumq" -}}
{{- $derived := ternary .Release.Name (printf "%s-%s" .Release.Name $app) (contains $app .Release.Name) -}}
{{- .Values.fullnameOverride | default $derived | trunc 46 | trimSuffix "-" -}}
{{- end }}

{{- define "quorumq.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "quorumq" | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorumq.labels" -}}
{{ include "quorumq.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The host name of the Service that clients connect to first. */}}
{{- define "quorumq.host" -}}
{{ include "quorumq.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* All names of that Service, as a JSON array. */}}
{{- define "quorumq.serviceHosts" -}}
{{- $name := include "quorumq.name" . -}}
{{ list $name (printf "%s.%s" $name .Release.Namespace) (printf "%s.%s.svc" $name .Release.Namespace) (include "quorumq.host" .) | toJson }}
{{- end }}

{{/* The domain in which each pod has a name that outlives its IP address. */}}
{{- define "quorumq.podDomain" -}}
{{ include "quorumq.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "quorumq.podHost" -}}
{{ include "quorumq.name" . }}-$(QUORUMQ_NODE_ID).{{ include "quorumq.podDomain" . }}
{{- end }}

{{/* These two are empty for false. */}}
{{- define "quorumq.hasTls" -}}
{{ if ne .Values.tls.mode "disabled" }}true{{ end }}
{{- end }}

{{- define "quorumq.issuesCertificates" -}}
{{ if and (include "quorumq.hasTls" .) (not .Values.tls.secretName) }}true{{ end }}
{{- end }}

{{/* The name of the Secret with the root token. It is empty if authentication is disabled. */}}
{{- define "quorumq.authSecret" -}}
{{- if ne .Values.auth.mode "disabled" -}}
{{ .Values.auth.secretName | default (printf "%s-root-token" (include "quorumq.name" .)) }}
{{- end }}
{{- end }}

{{/* The hosts of a node's certificate, as a JSON array. They contain $(QUORUMQ_NODE_ID). */}}
{{- define "quorumq.certifiedHosts" -}}
{{- $hosts := concat (include "quorumq.serviceHosts" . | fromJsonArray) (list (include "quorumq.podHost" .) "localhost") }}
{{- $hosts = concat $hosts (.Values.tls.hosts | default list) ((.Values.tls.certManager).hosts | default list) }}
{{- range compact (list (.Values.settings).advertise (.Values.settings).kafka_advertise ((.Values.kafka).external).advertise) }}
  {{- $hosts = append $hosts (regexReplaceAll ":[^:]*$" . "" | trimAll "[]") }}
{{- end }}
{{- uniq $hosts | toJson }}
{{- end }}

{{/* The Secret and the key that hold the trusted CAs. */}}
{{- define "quorumq.caSecret" -}}
{{- if include "quorumq.issuesCertificates" . -}}
name: {{ include "quorumq.name" . }}-tls-ca
key: ca.pem
{{- else if (.Values.tls.certManager).enabled -}}
name: {{ .Values.tls.certManager.caSecretName | default (printf "%s-1" .Values.tls.secretName) | quote }}
key: ca.crt
{{- else -}}
name: {{ quote .Values.tls.secretName }}
key: ca.pem
{{- end }}
{{- end }}

{{/* The volume that gives cert-manager's Secrets the file names of `quorumq tls init`. */}}
{{- define "quorumq.certManagerVolume" -}}
{{- $ca := include "quorumq.caSecret" . | fromYaml -}}
projected:
  defaultMode: 288 # 0440
  sources:
    - secret:
        name: {{ quote $ca.name }}
        items: [{key: {{ $ca.key }}, path: ca.pem}]
    {{- /* The spare entries let the cluster grow without a change that restarts its pods. */}}
    {{- range $id := untilStep 1 (max 9 .Values.replicas | add1 | int) 1 }}
    - secret:
        name: {{ $.Values.tls.secretName }}-{{ $id }}
        optional: true
        items: [{key: tls.crt, path: node-{{ $id }}.pem}, {key: tls.key, path: node-{{ $id }}.key}]
    {{- end }}
{{- end }}

{{/* After `helm upgrade --reuse-values` from an older chart, `workers` may be missing. */}}
{{- define "quorumq.workers" -}}
{{ .Values.workers | default 1 | int }}
{{- end }}

{{/* The container's resources, which are those of one worker times the number of workers. */}}
{{- define "quorumq.resources" -}}
{{- $resources := deepCopy (.Values.resources | default dict) }}
{{- with get ($resources.requests | default dict) "memory" }}
  {{- $_ := set $resources "limits" (merge ($resources.limits | default dict) (dict "memory" .)) }}
{{- end }}
{{- $workers := include "quorumq.workers" . | int }}
{{- range $amounts := list $resources.requests $resources.limits }}
  {{- range $name, $amount := $amounts }}
    {{- if and (gt $workers 1) $amount (has $name (list "cpu" "memory")) }}
      {{- $number := regexFind "^[0-9.]+" (toString $amount) }}
      {{- $total := regexReplaceAll "\\.?0*$" (mulf $number $workers | printf "%.9f") "" }}
      {{- $_ := set $amounts $name (print $total (trimPrefix $number (toString $amount))) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toYaml $resources }}
{{- end }}

{{/* The settings that the chart determines. Kubernetes expands $(NAME). */}}
{{- define "quorumq.settings" -}}
data_dir: /var/lib/quorumq/data
listen: "{{ .Values.listenHost }}:9400"
advertise: "{{ include "quorumq.podHost" . }}:9400"
peer_listen: "{{ .Values.listenHost }}:9500"
metrics_listen: "{{ .Values.listenHost }}:9600"
{{- /* Unlike minReadySeconds, this also delays evictions, and updates of parallel pods. */}}
ready_delay_ms: "{{ int .Values.readinessDelaySeconds }}s"
shutdown_delay_ms: "{{ ternary (int .Values.shutdownDelaySeconds) 5 (hasKey .Values "shutdownDelaySeconds") }}s"
{{- if ne (include "quorumq.workers" .) "1" }}
workers: {{ include "quorumq.workers" . | quote }}
{{- /* Another advertised address may lead to no port but 9400. */}}
{{- if not (.Values.settings).advertise }}
worker_listen: "{{ .Values.listenHost }}:9410"
{{- end }}
{{- end }}
{{- $leadsLast := list }}
{{- range (.Values.leadsLast).nodes }}
{{- $leadsLast = append $leadsLast (printf "node:%d" (int .)) }}
{{- end }}
{{- range (.Values.leadsLast).zones }}
{{- $leadsLast = append $leadsLast (printf "zone:%s" .) }}
{{- end }}
{{- with $leadsLast }}
leads_last: {{ join "," . | quote }}
{{- end }}
{{- with (.Values.proxyProtocol).networks }}
proxy_protocol_networks: {{ join "," . | quote }}
proxy_protocol_optional: {{ $.Values.proxyProtocol.optional | default false | quote }}
{{- with $.Values.proxyProtocol.listeners }}
proxy_protocol_listeners: {{ join "," . | quote }}
{{- end }}
{{- end }}
{{- with (.Values.trustedProxies).networks }}
trusted_proxies: {{ join "," . | quote }}
trusted_proxy_header: {{ $.Values.trustedProxies.header | default "x-forwarded-for" }}
{{- end }}
{{- if .Values.http.enabled }}
http_listen: "{{ .Values.listenHost }}:9480"
http_allowed_hosts: {{ concat (include "quorumq.serviceHosts" . | fromJsonArray) .Values.http.hosts | join "," | quote }}
{{- end }}
{{- /* After `helm upgrade --reuse-values` from an older chart, the values of a protocol may be missing. */}}
{{- if (.Values.sqs).enabled }}
sqs_listen: "{{ .Values.listenHost }}:9460"
{{- end }}
{{- if (.Values.kafka).enabled }}
kafka_listen: "{{ .Values.listenHost }}:9092"
{{- with (.Values.kafka.external).advertise }}
kafka_extra_listen: "external={{ $.Values.listenHost }}:19092"
kafka_extra_advertise: "external={{ . }}"
{{- end }}
{{- end }}
{{- if (.Values.amqp).enabled }}
amqp_listen: "{{ .Values.listenHost }}:5672"
{{- end }}
{{- if (.Values.redis).enabled }}
redis_listen: "{{ .Values.listenHost }}:6379"
{{- end }}
{{- if (.Values.openwire).enabled }}
openwire_listen: "{{ .Values.listenHost }}:61616"
{{- end }}
{{- if (.Values.stomp).enabled }}
stomp_listen: "{{ .Values.listenHost }}:61613"
{{- end }}
{{- if (.Values.stompWebSocket).enabled }}
stomp_websocket_listen: "{{ .Values.listenHost }}:61614"
{{- with .Values.stompWebSocket.origins }}
stomp_websocket_origins: {{ join "," . | quote }}
{{- end }}
{{- end }}
{{- if (.Values.mqtt).enabled }}
mqtt_listen: "{{ .Values.listenHost }}:1883"
{{- end }}
{{- if (.Values.mqttWebSocket).enabled }}
mqtt_websocket_listen: "{{ .Values.listenHost }}:8083"
{{- with .Values.mqttWebSocket.origins }}
mqtt_websocket_origins: {{ join "," . | quote }}
{{- end }}
{{- end }}
{{- with (.Values.remoteStore).location }}
remote_store: {{ quote . }}
{{- with $.Values.remoteStore.endpoint }}
remote_store_endpoint: {{ quote . }}
{{- end }}
{{- end }}
{{- if (.Values.encryption).secretName }}
encryption_key_file: /etc/quorumq/encryption/keys
{{- end }}
{{- if (.Values.ldap).secretName }}
ldap_bind_password_file: /etc/quorumq/ldap/password
{{- end }}
{{- if (.Values.ldap).caSecretName }}
ldap_ca_file: /etc/quorumq/ldap-ca/ca.crt
{{- end }}
{{- if (.Values.authHttp).secretName }}
auth_http_credentials_file: /etc/quorumq/auth-http/credentials
{{- end }}
{{- if (.Values.authHttp).caSecretName }}
auth_http_ca_file: /etc/quorumq/auth-http-ca/ca.crt
{{- end }}
{{- if (.Values.oidc).secretName }}
oidc_client_secret_file: /etc/quorumq/oidc/client-secret
{{- end }}
{{- if (.Values.oidc).caSecretName }}
oidc_ca_file: /etc/quorumq/oidc-ca/ca.crt
{{- end }}
{{- if include "quorumq.hasTls" . }}
tls_mode: {{ .Values.tls.mode }}
tls_ca_file: /etc/quorumq/tls/ca.pem
{{- if .Values.tls.publicSecretName }}
tls_cert_file: /etc/quorumq/tls-public/tls.crt
tls_key_file: /etc/quorumq/tls-public/tls.key
tls_node_cert_file: /etc/quorumq/tls/node-$(QUORUMQ_NODE_ID).pem
tls_node_key_file: /etc/quorumq/tls/node-$(QUORUMQ_NODE_ID).key
{{- else }}
tls_cert_file: /etc/quorumq/tls/node-$(QUORUMQ_NODE_ID).pem
tls_key_file: /etc/quorumq/tls/node-$(QUORUMQ_NODE_ID).key
{{- end }}
{{- if .Values.tls.clientCaSecretName }}
tls_client_ca_file: /etc/quorumq/tls-clients/ca.crt
{{- end }}
{{- end }}
auth_mode: {{ .Values.auth.mode }}
{{- if include "quorumq.authSecret" . }}
auth_root_token_file: /etc/quorumq/auth/root.token
{{- end }}
{{- end }}

{{/* The variables with which the CLI verifies the nodes and logs in. */}}
{{- define "quorumq.cliAccess" -}}
{{- if include "quorumq.hasTls" . }}
- {name: QUORUMQ_CA_FILE, value: /etc/quorumq/tls/ca.pem}
{{- /* An advertised name may select the public certificate, which that CA did not sign. */}}
{{- if .Values.tls.publicSecretName }}
- {name: QUORUMQ_SERVER_NAME, value: {{ include "quorumq.host" . }}}
{{- end }}
{{- else if include "quorumq.authSecret" . }}
- {name: QUORUMQ_TLS, value: "false"}
{{- end }}
{{- if include "quorumq.authSecret" . }}
- {name: QUORUMQ_TOKEN_FILE, value: /etc/quorumq/auth/root.token}
{{- end }}
{{- end }}

{{/* A line for each unknown name in `settings`. It is no error, because the image may be newer. */}}
{{- define "quorumq.settingWarnings" -}}
{{- $known := regexFindAll "\\w+" (.Files.Get "files/settings.txt") -1 }}
{{- range $name, $_ := .Values.settings }}
  {{- if not (has $name $known) }}
    {{- $advice := "see docs/reference/configuration.md" }}
    {{- range reverse $known }}
      {{- if hasPrefix (replace "_" "" $name) (replace "_" "" .) }}
        {{- $advice = printf "did you mean %s?" . }}
      {{- end }}
    {{- end }}
WARNING: settings.{{ $name }} is not a node setting; {{ $advice }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The probes need no credentials, and the kubelet does not verify certificates. */}}
{{- define "quorumq.probeTarget" -}}
port: metrics
scheme: {{ if include "quorumq.hasTls" . }}HTTPS{{ else }}HTTP{{ end }}
{{- end }}
