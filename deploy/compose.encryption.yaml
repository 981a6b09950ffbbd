# Adds encryption at rest to compose.yaml. See docs/operate/deployment.md.
#
#   quorumq key generate ~/quorumq.keys && sudo chown 10001 ~/quorumq.keys
#   KEY_FILE=~/quorumq.keys docker compose -f deploy/compose.yaml -f deploy/compose.encryption.yaml up --build --wait
x-node: &node
  environment:
    QUORUMQ_ENCRYPTION_KEY_FILE: /run/secrets/keys
  secrets: [keys]

services:
  node-1: *node
  node-2: *node
  node-3: *node

secrets:
  keys:
    file: ${KEY_FILE:?set it to the absolute path of the key file}
