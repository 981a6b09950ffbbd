"""Offers adapters the one mapping from their protocols' names to valid topic names."""

from node.store.metadata.security.model import is_given_prefix
from node.store.metadata.topics.names import (
    NAME_BYTES_MAX,
    escape,
    given_start,
    splits_escape,
    unescape,
)

__all__ = [
    "NAME_BYTES_MAX",
    "escape",
    "given_start",
    "is_given_prefix",
    "splits_escape",
    "unescape",
]
