"""Implements what spans partitions: named queues, exchanges, schedules and transactions."""
