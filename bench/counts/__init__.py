"""Counts the work that one produce and one job cost in each process."""
