"""Implements the commands that produce, consume and inspect records."""
