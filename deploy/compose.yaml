# Three nodes on one machine, for development and evaluation. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml up --build --wait
#
# Authentication is off unless you add compose.tls.yaml, so the ports are published on loopback only.
name: quorumq

x-environment: &environment
  QUORUMQ_AUTH_MODE: disabled
  QUORUMQ_PEERS: 1=node-1:9500,2=node-2:9500,3=node-3:9500
  QUORUMQ_PEER_LISTEN: 0.0.0.0:9500
  QUORUMQ_HTTP_LISTEN: 0.0.0.0:9480
  QUORUMQ_HTTP_ALLOWED_HOSTS: node-1,node-2,node-3
  # For `docker compose exec node-1 quorumq ...`.
  QUORUMQ_SERVERS: node-1:9400,node-2:9400,node-3:9400

x-node: &node
  build: ..
  restart: unless-stopped
  # A node first transfers its leaderships, which takes up to twice grace_ms.
  stop_grace_period: 40s
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - |
        import http.client
        node = http.client.HTTPConnection("127.0.0.1:9600")
        node.request("GET", "/readyz")
        raise SystemExit(node.getresponse().status != 200)
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 2m

# Each node advertises the port at which the host reaches it.
services:
  node-1:
    <<: *node
    environment:
      <<: *environment
      QUORUMQ_NODE_ID: "1"
      QUORUMQ_ADVERTISE: 127.0.0.1:9400
    ports: ["127.0.0.1:9400:9400", "127.0.0.1:9480:9480", "127.0.0.1:9600:9600"]
    volumes: ["data-1:/var/lib/quorumq"]
  node-2:
    <<: *node
    environment:
      <<: *environment
      QUORUMQ_NODE_ID: "2"
      QUORUMQ_ADVERTISE: 127.0.0.1:9401
    ports: ["127.0.0.1:9401:9400", "127.0.0.1:9481:9480", "127.0.0.1:9601:9600"]
    volumes: ["data-2:/var/lib/quorumq"]
  node-3:
    <<: *node
    environment:
      <<: *environment
      QUORUMQ_NODE_ID: "3"
      QUORUMQ_ADVERTISE: 127.0.0.1:9402
    ports: ["127.0.0.1:9402:9400", "127.0.0.1:9482:9480", "127.0.0.1:9602:9600"]
    volumes: ["data-3:/var/lib/quorumq"]

volumes:
  data-1:
  data-2:
  data-3:
