"""Serves the consumer groups of Redis clients; see docs/internals/redis-groups.md."""
