"""Starts the nodes of these tests as forked processes."""

from tests.integration.forks import forked_nodes

__all__ = ["forked_nodes"]
