"""Lets a queue serve as a Redis consumer group; see docs/internals/redis-groups.md."""
