"""Reads a cluster, and compares each definition with it to find the changes."""
