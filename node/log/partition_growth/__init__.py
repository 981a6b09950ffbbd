"""Adds partitions to a live topic, and keeps the order of each key across the change."""
