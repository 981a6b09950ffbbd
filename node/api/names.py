"""Offers adapters the one mapping from their protocols' names to valid topic names."""

from node.metadata.topics.names import escape, unescape

__all__ = ["escape", "unescape"]
