"""Offers adapters the one mapping from their protocols' names to valid topic names."""

from node.store.metadata.topics.names import NAME_BYTES_MAX, escape, unescape

__all__ = ["NAME_BYTES_MAX", "escape", "unescape"]
