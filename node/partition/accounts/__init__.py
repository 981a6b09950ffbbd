"""Counts what becomes of the records of each subscription."""
