{{- $monitor := .Values.serviceMonitor | default dict }}
{{- if $monitor.enabled }}
{{- $name := include "quorumq.name" . }}
{{- $labels := mergeOverwrite (include "quorumq.labels" . | fromYaml) ($monitor.labels | default dict) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "quorumq.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: metrics
      interval: {{ $monitor.interval | default "15s" }}
      # A metric's own `namespace` is that of the broker, and must not be renamed.
      honorLabels: true
      {{- with $monitor.secretName }}
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
      {{- if include "quorumq.hasTls" . }}
      scheme: https
      tlsConfig:
        ca:
          secret: {{- include "quorumq.caSecret" . | nindent 12 }}
        # Prometheus connects to a pod's IP address, which no certificate names.
        serverName: {{ include "quorumq.host" . }}
      {{- end }}
      relabelings:
        # The alerts need one job per cluster, whose name begins with quorumq.
        - {action: replace, targetLabel: job, replacement: "quorumq/{{ .Release.Namespace }}/{{ $name }}"}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if dig "alerts" true $monitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- toYaml $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- end }}
