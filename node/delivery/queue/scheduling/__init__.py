"""Chooses which records of a queue to lease to which consumers."""
