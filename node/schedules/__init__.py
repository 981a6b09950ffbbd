"""Publishes records later or repeatedly. See docs/internals/schedules.md."""
