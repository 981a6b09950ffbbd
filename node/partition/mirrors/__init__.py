"""Keeps a partition equal to one of another cluster, and makes it independent again."""
