"""Serves the administrative calls. `service` assembles them, and `calls` adds access rules."""
