{{- $name := include "quorumq.name" . }}
{{- $workers := include "quorumq.workers" . | int }}
{{- /* Helm shows no notes for a subchart, or under `helm template`. */}}
{{- include "quorumq.settingWarnings" . | replace "\n" "\n# " }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "quorumq.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # The ordinal is the node id, and node ids start at 1.
  ordinals:
    start: 1
  # No node is ready alone, so starting them in order would never get past the first.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy }}
  selector:
    matchLabels: {{- include "quorumq.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (include "quorumq.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # A Service named quorumq would add variables such as QUORUMQ_PORT among the settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" "serviceAccountName" }}
      {{- with get $.Values $field }}
      {{ $field }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      topologySpreadConstraints:
        {{- range $key, $rule := dict "kubernetes.io/hostname" .Values.spread.hosts "topology.kubernetes.io/zone" .Values.spread.zones }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          # Otherwise a host that takes no pods, such as a control plane, counts as an empty one.
          nodeTaintsPolicy: Honor
          {{- if eq $rule "required" }}
          whenUnsatisfiable: DoNotSchedule
          # Without this, all pods on the only host or in the only zone would count as spread.
          minDomains: {{ min 3 $.Values.replicas }}
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector:
            matchLabels: {{- include "quorumq.selector" $ | nindent 14 }}
        {{- end }}
      {{- if include "quorumq.issuesCertificates" . }}
      # Helm cannot put a node id into a certificate. Only this container sees the CA's key.
      initContainers:
        - name: certificate
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command:
            - sh
            - -ec
            - |
              cd /etc/quorumq/tls
              rm -f ca.* node-*
              cp ../ca/ca.pem .
              ln -s ../ca/ca.key .
              quorumq tls issue --dir . --days 3650 --node "$QUORUMQ_NODE_ID=$HOSTS"
              rm ca.key
          env:
            - name: QUORUMQ_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: HOSTS
              value: {{ include "quorumq.certifiedHosts" . | fromJsonArray | join "," | quote }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- include "quorumq.resources" . | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            - {name: ca, mountPath: /etc/quorumq/ca, readOnly: true}
            - {name: tls, mountPath: /etc/quorumq/tls}
      {{- end }}
      containers:
        - name: quorumq
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          env:
            - name: QUORUMQ_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # Empty unless Kubernetes copies this label from the host to the pod.
            - name: QUORUMQ_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: QUORUMQ_PEERS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: peers}
            {{- range $setting, $value := mergeOverwrite (include "quorumq.settings" . | fromYaml) .Values.settings }}
            - name: QUORUMQ_{{ upper $setting }}
              {{- /* Helm reads numbers as floats, and would print a large one as 1e+06. */}}
              value: {{ ternary $value (int64 $value) (kindIs "string" $value) | quote }}
            {{- end }}
            # For `kubectl exec POD -- quorumq ...`.
            - name: QUORUMQ_SERVERS
              value: {{ include "quorumq.podHost" . }}:9400
            {{- include "quorumq.cliAccess" . | trim | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with (.Values.remoteStore).secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 9400}
            - {name: peer, containerPort: 9500}
            - {name: metrics, containerPort: 9600}
            {{- if hasKey (include "quorumq.settings" . | fromYaml) "worker_listen" }}
            {{- range until $workers }}
            - {name: worker-{{ . }}, containerPort: {{ add 9410 . }}}
            {{- end }}
            {{- end }}
            {{- if .Values.http.enabled }}
            - {name: console, containerPort: 9480}
            {{- end }}
            {{- if (.Values.sqs).enabled }}
            - {name: sqs, containerPort: 9460}
            {{- end }}
            {{- if (.Values.kafka).enabled }}
            - {name: kafka, containerPort: 9092}
            {{- range untilStep 1 $workers 1 }}
            - {name: kafka-{{ . }}, containerPort: {{ add 9092 . }}}
            {{- end }}
            {{- if (.Values.kafka.external).advertise }}
            {{- range until $workers }}
            - {name: kafka-ext-{{ . }}, containerPort: {{ add 19092 . }}}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- if (.Values.amqp).enabled }}
            - {name: amqp, containerPort: 5672}
            {{- end }}
            {{- if (.Values.redis).enabled }}
            - {name: redis, containerPort: 6379}
            {{- end }}
            {{- if (.Values.openwire).enabled }}
            - {name: openwire, containerPort: 61616}
            {{- end }}
            {{- if (.Values.stomp).enabled }}
            - {name: stomp, containerPort: 61613}
            {{- end }}
            {{- if (.Values.stompWebSocket).enabled }}
            - {name: stomp-websocket, containerPort: 61614}
            {{- end }}
            {{- if (.Values.mqtt).enabled }}
            - {name: mqtt, containerPort: 1883}
            {{- end }}
            {{- if (.Values.mqttWebSocket).enabled }}
            - {name: mqtt-websocket, containerPort: 8083}
            {{- end }}
          # /healthz succeeds while a node waits for its peers, which a restart would not help.
          startupProbe:
            httpGet:
              path: /healthz
              {{- include "quorumq.probeTarget" . | nindent 14 }}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: {{ div .Values.startupTimeoutSeconds 2 }}
          livenessProbe:
            httpGet:
              path: /healthz
              {{- include "quorumq.probeTarget" . | nindent 14 }}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              {{- include "quorumq.probeTarget" . | nindent 14 }}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- include "quorumq.resources" . | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          # Files mounted with subPath are never updated, so a renewed certificate would not load.
          volumeMounts:
            - {name: data, mountPath: /var/lib/quorumq}
            - {name: tmp, mountPath: /tmp}
            {{- if include "quorumq.hasTls" . }}
            - {name: tls, mountPath: /etc/quorumq/tls, readOnly: true}
            {{- end }}
            {{- if include "quorumq.authSecret" . }}
            - {name: auth, mountPath: /etc/quorumq/auth, readOnly: true}
            {{- end }}
            {{- range $volume := list "encryption" "oidc" "ldap" "authHttp" }}
            {{- if (get $.Values $volume | default dict).secretName }}
            - {name: {{ kebabcase $volume }}, mountPath: /etc/quorumq/{{ kebabcase $volume }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- if .Values.tls.publicSecretName }}
            - {name: tls-public, mountPath: /etc/quorumq/tls-public, readOnly: true}
            {{- end }}
            {{- if .Values.tls.clientCaSecretName }}
            - {name: tls-clients, mountPath: /etc/quorumq/tls-clients, readOnly: true}
            {{- end }}
            {{- range $provider := list "oidc" "ldap" "authHttp" }}
            {{- if (get $.Values $provider | default dict).caSecretName }}
            - {name: {{ kebabcase $provider }}-ca, mountPath: /etc/quorumq/{{ kebabcase $provider }}-ca, readOnly: true}
            {{- end }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if include "quorumq.issuesCertificates" . }}
        - {name: tls, emptyDir: {medium: Memory}}
        - name: ca
          secret:
            secretName: {{ (include "quorumq.caSecret" . | fromYaml).name }}
            defaultMode: 288 # 0440
        {{- else if include "quorumq.hasTls" . }}
        - name: tls
          {{- if (.Values.tls.certManager).enabled }}
          {{- include "quorumq.certManagerVolume" . | nindent 10 }}
          {{- else }}
          secret:
            secretName: {{ quote .Values.tls.secretName }}
            defaultMode: 288 # 0440
          {{- end }}
        {{- end }}
        {{- with include "quorumq.authSecret" . }}
        - name: auth
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- range $volume := list "encryption" "oidc" "ldap" "authHttp" }}
        {{- with (get $.Values $volume | default dict).secretName }}
        - name: {{ kebabcase $volume }}
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- end }}
        {{- with .Values.tls.publicSecretName }}
        - name: tls-public
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- with .Values.tls.clientCaSecretName }}
        - name: tls-clients
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
            # The Secret may also hold the CA's key.
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- range $provider := list "oidc" "ldap" "authHttp" }}
        {{- with (get $.Values $provider | default dict).caSecretName }}
        - name: {{ kebabcase $provider }}-ca
          secret:
            secretName: {{ quote . }}
            defaultMode: 288 # 0440
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
