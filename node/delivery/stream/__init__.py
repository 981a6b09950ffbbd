"""Implements stream subscriptions: membership, partition assignment and commits."""
