"""Implements `quorumq backup`. The calls that it makes are served by `node.messaging.backup`."""
