"""Provides metrics, logs and health checks.

Any layer may import `counters`. The other modules inspect a whole node, so only the composition
root and the protocol adapters import them.
"""
