"""Moves failed records to dead-letter topics, and redrives them to their subscriptions."""
