# Adds TLS and authentication to compose.yaml. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.tls.yaml up --build --wait
x-environment: &environment
  QUORUMQ_TLS_CA_FILE: /etc/quorumq/tls/ca.pem
  QUORUMQ_AUTH_MODE: required
  QUORUMQ_AUTH_ROOT_TOKEN_FILE: /etc/quorumq/tls/root.token
  # For `docker compose exec node-1 quorumq ...`.
  QUORUMQ_CA_FILE: /etc/quorumq/tls/ca.pem
  QUORUMQ_TOKEN_FILE: /etc/quorumq/tls/root.token

x-node: &node
  depends_on:
    certificates: {condition: service_completed_successfully}
  volumes: ["tls:/etc/quorumq/tls:ro"]
  healthcheck:
    test:
      - CMD
      - python
      - -c
      - |
        import http.client, ssl
        trust = ssl.create_default_context(cafile="/etc/quorumq/tls/ca.pem")
        node = http.client.HTTPSConnection("127.0.0.1:9600", context=trust)
        node.request("GET", "/readyz")
        raise SystemExit(node.getresponse().status != 200)

services:
  # Creates the CA, the certificates and the root token at the first start.
  certificates:
    build: ..
    entrypoint: [sh, -c]
    command:
      - >-
        test -e /etc/quorumq/tls/root.token ||
        quorumq tls init --dir /etc/quorumq/tls
        --node 1=node-1,localhost,127.0.0.1
        --node 2=node-2,localhost,127.0.0.1
        --node 3=node-3,localhost,127.0.0.1
    network_mode: none
    read_only: true
    cap_drop: [ALL]
    volumes: ["tls:/etc/quorumq/tls"]
  node-1:
    <<: *node
    environment:
      <<: *environment
      QUORUMQ_TLS_CERT_FILE: /etc/quorumq/tls/node-1.pem
      QUORUMQ_TLS_KEY_FILE: /etc/quorumq/tls/node-1.key
  node-2:
    <<: *node
    environment:
      <<: *environment
      QUORUMQ_TLS_CERT_FILE: /etc/quorumq/tls/node-2.pem
      QUORUMQ_TLS_KEY_FILE: /etc/quorumq/tls/node-2.key
  node-3:
    <<: *node
    environment:
      <<: *environment
      QUORUMQ_TLS_CERT_FILE: /etc/quorumq/tls/node-3.pem
      QUORUMQ_TLS_KEY_FILE: /etc/quorumq/tls/node-3.key

volumes:
  tls:
