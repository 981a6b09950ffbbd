"""Checks pauses and rate limits of queues."""
