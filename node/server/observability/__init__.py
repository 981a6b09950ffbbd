"""Provides the metrics, logs and health checks of a node. Services count in `base.counters`."""
