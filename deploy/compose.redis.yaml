# Adds Redis Streams to compose.yaml, with or without compose.tls.yaml. See docs/operate/deployment.md.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.redis.yaml up --build --wait
services:
  node-1:
    environment:
      QUORUMQ_REDIS_LISTEN: 0.0.0.0:6379
      QUORUMQ_REDIS_ADVERTISE: 127.0.0.1:6379
    ports: ["127.0.0.1:6379:6379"]
  node-2:
    environment:
      QUORUMQ_REDIS_LISTEN: 0.0.0.0:6379
      QUORUMQ_REDIS_ADVERTISE: 127.0.0.1:6380
    ports: ["127.0.0.1:6380:6379"]
  node-3:
    environment:
      QUORUMQ_REDIS_LISTEN: 0.0.0.0:6379
      QUORUMQ_REDIS_ADVERTISE: 127.0.0.1:6381
    ports: ["127.0.0.1:6381:6379"]
