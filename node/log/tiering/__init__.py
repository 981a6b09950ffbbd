"""Moves the older records of partitions to the remote store, and deletes unused objects."""
