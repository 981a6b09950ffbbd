"""Adapts the Apache Kafka wire protocol to `node.api`."""
