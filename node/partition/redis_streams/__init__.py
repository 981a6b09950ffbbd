"""Gives the records of a partition the ids of Redis entries, and deletes entries."""
