"""Keeps the older records of partitions in an object store, and reads them from there."""
