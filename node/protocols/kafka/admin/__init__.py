"""Serves the requests of Kafka's admin clients."""
