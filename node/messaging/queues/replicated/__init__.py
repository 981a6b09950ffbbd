"""Implements the named queues that are a subscription of a replicated topic."""
