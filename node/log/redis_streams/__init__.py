"""Adds, reads and removes the entries of Redis streams, through any node."""
