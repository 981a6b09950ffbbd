# Adds AMQP to compose.yaml, with or without compose.tls.yaml. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.amqp.yaml up --build --wait
services:
  node-1:
    environment:
      QUORUMQ_AMQP_LISTEN: 0.0.0.0:5672
      QUORUMQ_AMQP_ADVERTISE: 127.0.0.1:5672
    ports: ["127.0.0.1:5672:5672"]
  node-2:
    environment:
      QUORUMQ_AMQP_LISTEN: 0.0.0.0:5672
      QUORUMQ_AMQP_ADVERTISE: 127.0.0.1:5673
    ports: ["127.0.0.1:5673:5672"]
  node-3:
    environment:
      QUORUMQ_AMQP_LISTEN: 0.0.0.0:5672
      QUORUMQ_AMQP_ADVERTISE: 127.0.0.1:5674
    ports: ["127.0.0.1:5674:5672"]
