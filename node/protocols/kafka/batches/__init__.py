"""Converts between Kafka's record batches and the broker's."""
