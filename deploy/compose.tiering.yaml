# Adds a remote store to compose.yaml: a volume that all nodes share. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.tiering.yaml up --build --wait
x-node: &node
  environment:
    QUORUMQ_REMOTE_STORE: /var/lib/quorumq-remote
  volumes: ["remote:/var/lib/quorumq-remote"]

services:
  node-1: *node
  node-2: *node
  node-3: *node

volumes:
  remote:
