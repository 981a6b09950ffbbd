{{- /* After `helm upgrade --reuse-values` from an older chart, `definitions` may be missing. */}}
{{- $definitions := .Values.definitions | default dict }}
{{- if $definitions.file }}
{{- $name := printf "%s-definitions" (include "quorumq.name" .) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "quorumq.labels" . | nindent 4 }}
# This keeps the file's encoding and line numbers.
binaryData:
  definitions.yaml: {{ b64enc $definitions.file | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "quorumq.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # It is repeated until the cluster is ready, but not if the file is invalid, needs a confirmation
  # or conflicts with what exists.
  backoffLimit: 8
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 4]}
  template:
    metadata:
      # The Services and the disruption budget must not select this pod.
      labels:
        app.kubernetes.io/name: quorumq-definitions
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" }}
      {{- with get $.Values $field }}
      {{ $field }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      containers:
        - name: apply
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - definitions
            - apply
            - /etc/quorumq/definitions/definitions.yaml
            {{- if $definitions.prune }}
            - --prune
            {{- end }}
            {{- if $definitions.confirmEmpty }}
            - --confirm-empty
            {{- end }}
            {{- if $definitions.allowDataLoss }}
            - --yes
            {{- end }}
          env:
            - {name: QUORUMQ_SERVERS, value: "{{ include "quorumq.host" . }}:9400"}
            - {name: QUORUMQ_DURING_ROLLOUT, value: "true"}
            {{- include "quorumq.cliAccess" . | trim | nindent 12 }}
          {{- with $definitions.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml ($definitions.resources | default dict) | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: definitions, mountPath: /etc/quorumq/definitions, readOnly: true}
            {{- if include "quorumq.hasTls" . }}
            - {name: tls, mountPath: /etc/quorumq/tls, readOnly: true}
            {{- end }}
            {{- if include "quorumq.authSecret" . }}
            - {name: auth, mountPath: /etc/quorumq/auth, readOnly: true}
            {{- end }}
      volumes:
        - {name: definitions, configMap: {name: {{ $name }}}}
        {{- /* It gets none of the nodes' private keys. */}}
        {{- if include "quorumq.hasTls" . }}
        {{- $ca := include "quorumq.caSecret" . | fromYaml }}
        - name: tls
          secret:
            secretName: {{ quote $ca.name }}
            defaultMode: 288 # 0440
            items: [{key: {{ $ca.key }}, path: ca.pem}]
        {{- end }}
        {{- with include "quorumq.authSecret" . }}
        - name: auth
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
            items: [{key: root.token, path: root.token}]
        {{- end }}
{{- end }}
