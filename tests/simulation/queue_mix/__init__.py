"""Simulates queues with random combinations of features, and checks safety and liveness."""
