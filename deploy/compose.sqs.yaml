# Adds the Amazon SQS API to compose.yaml, with or without compose.tls.yaml. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.sqs.yaml up --build --wait
services:
  node-1:
    environment:
      QUORUMQ_SQS_LISTEN: 0.0.0.0:9460
      QUORUMQ_SQS_ADVERTISE: 127.0.0.1:9460
    ports: ["127.0.0.1:9460:9460"]
  node-2:
    environment:
      QUORUMQ_SQS_LISTEN: 0.0.0.0:9460
      QUORUMQ_SQS_ADVERTISE: 127.0.0.1:9461
    ports: ["127.0.0.1:9461:9460"]
  node-3:
    environment:
      QUORUMQ_SQS_LISTEN: 0.0.0.0:9460
      QUORUMQ_SQS_ADVERTISE: 127.0.0.1:9462
    ports: ["127.0.0.1:9462:9460"]
