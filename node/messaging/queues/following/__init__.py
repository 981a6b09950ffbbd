"""Pushes the new records of a topic to consumers that keep no position in the broker."""
