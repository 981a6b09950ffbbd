"""Collects what removes data or changes its limits, and writes it to the event log."""
