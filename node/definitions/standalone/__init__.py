"""Limits the start of a standalone node to what has changed in its definitions file."""
