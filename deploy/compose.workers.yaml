# Gives each node of compose.yaml two workers. Name this file last. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.workers.yaml up --build --wait
#
# Each worker has a Kafka port of its own. These ranges are used only with compose.kafka.yaml.
services:
  node-1:
    environment:
      QUORUMQ_WORKERS: "2"
      QUORUMQ_KAFKA_ADVERTISE: 127.0.0.1:19100
    ports: ["127.0.0.1:19100:9092", "127.0.0.1:19101:9093"]
  node-2:
    environment:
      QUORUMQ_WORKERS: "2"
      QUORUMQ_KAFKA_ADVERTISE: 127.0.0.1:19200
    ports: ["127.0.0.1:19200:9092", "127.0.0.1:19201:9093"]
  node-3:
    environment:
      QUORUMQ_WORKERS: "2"
      QUORUMQ_KAFKA_ADVERTISE: 127.0.0.1:19300
    ports: ["127.0.0.1:19300:9092", "127.0.0.1:19301:9093"]
