"""Runs one node as several processes: a supervisor and its workers."""
