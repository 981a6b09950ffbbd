"""Defines the calls that describe, write and read topics, and those of Kafka groups."""
