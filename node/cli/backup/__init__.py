"""Implements `quorumq backup`. The calls that it makes are served by `node.api.backup`."""
