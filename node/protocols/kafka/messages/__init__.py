"""Declares the Kafka messages for which kafka-python has no classes."""
