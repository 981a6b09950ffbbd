"""Mirrors the topics and consumer groups of a Kafka cluster."""
