# docs/operate/deployment.md explains installation, TLS and scaling.

# Number of nodes. Pod NAME-1 is node 1. Remove a node from the cluster before lowering this.
replicas: 3

# Worker processes per node, 1 to 32. Each uses one core. See docs/operate/workers.md.
workers: 1

image:
  # No image is published. Build the Dockerfile and push the result to your registry.
  repository: quorumq
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Replaces the name of the objects, which is otherwise derived from the release name.
fullnameOverride: ""
# Replaces `quorumq` in that name and in the selectors. Two subcharts of one release need different ones.
nameOverride: ""
clusterDomain: cluster.local
# Use "[::]" if pods have IPv6 addresses.
listenHost: 0.0.0.0

# The Service for clients, with the port of every enabled protocol and the console. It also takes
# loadBalancerClass, loadBalancerSourceRanges and externalTrafficPolicy.
service:
  type: ClusterIP
  annotations: {}

# Scraping by the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 15s
  # A Secret with the username and password of a user who may describe the cluster. Prometheus needs
  # it if logins are required.
  secretName: ""
  # The labels that your Prometheus selects, such as `release: kube-prometheus-stack`.
  labels: {}
  # Adds the alerts as a PrometheusRule. One copy covers all clusters of a Prometheus.
  alerts: true

# Kubernetes does not allow these to change after installation.
storage:
  size: 20Gi
  # Empty selects the cluster's default class.
  className: ""

# Tiered storage. See docs/operate/tiered-storage.md.
remoteStore:
  # s3://BUCKET/PREFIX, or the path of a shared volume in extraVolumeMounts. Empty disables it.
  location: ""
  # The URL of an S3-compatible server. Empty selects AWS.
  endpoint: ""
  # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""

# Encryption at rest. See docs/operate/encryption.md.
encryption:
  # A Secret with the key `keys`, which is a key file. Nodes reload it. Empty disables encryption.
  secretName: ""

tls:
  # A Secret with ca.pem, and node-N.pem and node-N.key for each node. If it is empty, the chart
  # creates a CA in the Secret NAME-tls-ca, and each pod gets a certificate when it starts.
  secretName: ""
  # `disabled` turns TLS off. `allowed` and `preferred` are the steps for securing a running cluster.
  mode: required
  # Further names and IP addresses, such as that of a load balancer, for the certificates from the
  # chart's CA or from cert-manager.
  hosts: []
  # A Secret with tls.crt and tls.key, such as from a public CA, which clients see instead.
  publicSecretName: ""
  # A Secret whose ca.crt has the CAs of client certificates. Empty selects the nodes' CAs.
  clientCaSecretName: ""
  certManager:
    # Node N uses the Secret SECRETNAME-N instead, with the keys tls.crt, tls.key and ca.crt.
    enabled: false
    # Such as {name: quorumq-ca, kind: Issuer}. If it is empty, you create the Certificates.
    issuerRef: {}
    # These are added to tls.hosts.
    hosts: []
    # A Secret whose ca.crt has all trusted CAs, for rotating the CA. Empty selects that of node 1.
    caSecretName: ""

auth:
  # A Secret with the key root.token. If it is empty, the chart creates the Secret NAME-root-token.
  secretName: ""
  # `disabled` gives everybody full access. `permissive` is the step for securing a running cluster.
  mode: required

# Single sign-on. `settings` takes oidc_issuer, oidc_audience and oidc_client_id. See docs/operate/single-sign-on.md.
oidc:
  # A Secret with the key client-secret. Nodes reload it. Empty selects a public client.
  secretName: ""
  # A Secret whose ca.crt has the CAs of the issuer. Empty selects the system's CAs.
  caSecretName: ""

# Login through LDAP. `settings` takes ldap_servers and the other ldap_* settings. See docs/operate/ldap.md.
ldap:
  # A Secret whose key password has that of the service account. Nodes reload it.
  secretName: ""
  # A Secret whose ca.crt has the CAs of the servers. Empty selects the system's CAs.
  caSecretName: ""

# Login through an HTTP service. `settings` takes auth_http_user_path. See docs/operate/http-login.md.
authHttp:
  # A Secret whose key credentials has user:password, if the service requires that of the nodes. Nodes reload it.
  secretName: ""
  # A Secret whose ca.crt has the CAs of the service. Empty selects the system's CAs.
  caSecretName: ""

# Topics, queues and users, applied after each installation and upgrade. See docs/operate/definitions.md.
definitions:
  # The text of the file, at most 1 MiB: --set-file definitions.file=broker.yaml. Empty disables it.
  file: ""
  # A Secret whose keys become variables, for `password: {env: NAME}`.
  secretName: ""
  # Removes what the file lacks.
  prune: false
  # Confirms the removal of users and of what is empty. A message that arrives meanwhile is lost.
  confirmEmpty: false
  # Without this, the Job fails instead of deleting messages.
  allowDataLoss: false
  resources: {}

# The web console and the HTTP API.
http:
  enabled: true
  # Additional host names by which it is reached, such as that of an Ingress.
  hosts: []

# The Amazon SQS API, on port 9460 of the Service. `settings` takes sqs_account and sqs_region.
sqs:
  enabled: false

# The Kafka protocol, on port 9092 of the Service and of each pod, where each further worker takes
# the next port.
kafka:
  enabled: false
  # A second listener, and a Service NAME-N-kafka for each node, for clients outside Kubernetes.
  external:
    # Where they reach that Service, such as mq-$(QUORUMQ_NODE_ID).example:9092, or with NodePort
    # mq.example:31$(QUORUMQ_NODE_ID)00. Each further worker takes the next port. Empty disables it.
    advertise: ""
    # Like `service` above. Annotations can contain $(QUORUMQ_NODE_ID).
    service:
      type: LoadBalancer
      annotations: {}

# AMQP, on port 5672 of the Service. With `tls`, that port takes amqps://.
amqp:
  enabled: false

# Redis Streams, on port 6379 of the Service. With `tls`, that port takes rediss://.
redis:
  enabled: false

# OpenWire, for ActiveMQ's JMS client, on port 61616 of the Service. With `tls`, that port takes ssl://.
openwire:
  enabled: false

# STOMP over TCP, on port 61613 of the Service.
stomp:
  enabled: false

# STOMP over WebSocket, on port 61614 of the Service. With `tls`, that port takes wss://.
stompWebSocket:
  enabled: false
  # The web pages that may connect, such as https://app.example.com.
  origins: []

# MQTT, on port 1883 of the Service. With `tls`, that port takes mqtts://.
mqtt:
  enabled: false

# MQTT over WebSocket, on port 8083 of the Service. With `tls`, that port takes wss://.
mqttWebSocket:
  enabled: false
  # The web pages that may connect, such as https://app.example.com.
  origins: []

# Load balancers that send a PROXY protocol header, version 1 or 2.
proxyProtocol:
  # Their networks, such as 10.0.1.0/24. Connections from there need the header. Empty disables it.
  networks: []
  # The ports behind them: grpc, http, sqs, kafka, amqp, redis, openwire, stomp, stomp_websocket,
  # mqtt, mqtt_websocket, or kafka:external for only that listener. Empty selects all.
  listeners: []
  # Also accepts connections without the header from those networks.
  optional: false

# HTTP proxies, such as an Ingress controller, that name the client in a header.
trustedProxies:
  networks: []
  # `x-forwarded-for` or `forwarded`.
  header: x-forwarded-for

# Other node settings from docs/reference/configuration.md, such as `log_level: debug`.
settings: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# For one worker: the pod gets `workers` times the CPU and memory. A CPU limit would stall the event
# loops and cause elections. The node's `memory_limit` follows the memory limit, which is the
# request unless `limits.memory` is set.
resources:
  requests:
    cpu: "1"
    memory: 1Gi

# `required` leaves a pod pending rather than violate the spread. `preferred` schedules it anyway.
spread:
  hosts: required
  zones: preferred
# Nodes that lead only what no other node can, such as those at a distant site. Name them by node
# id or by zone, as in `nodes: [3]` or `zones: [eu-west-1c]`.
leadsLast:
  nodes: []
  zones: []
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# An existing account, such as one to which the cloud grants access to the remote store.
serviceAccountName: ""
podAnnotations: {}
podLabels: {}

# Allows the eviction of only one pod at a time.
podDisruptionBudget:
  enabled: true

# With OnDelete, you delete each pod yourself, for example after `quorumq cluster health` succeeds.
updateStrategy: RollingUpdate
# A node is unready until its replicas have caught up, and for at least this long after it has joined.
readinessDelaySeconds: 0
# Time for a node to open its data before it is restarted.
startupTimeoutSeconds: 600
# A stopping node keeps serving for this long, while Kubernetes withdraws its endpoints.
shutdownDelaySeconds: 5
# At least shutdownDelaySeconds and twice the setting grace_ms, plus a few seconds.
terminationGracePeriodSeconds: 40

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
