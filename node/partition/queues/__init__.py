"""Tracks the leases, retries and dead letters of a partition's queue subscriptions."""
