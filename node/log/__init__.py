"""Manages topics, and appends to and reads from their partitions through any node."""
