"""Serves the queue consumers that are connected to this node, wherever partitions are led."""
