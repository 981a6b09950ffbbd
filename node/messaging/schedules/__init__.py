"""Publishes records later or repeatedly. See docs/guides/schedules.md."""
