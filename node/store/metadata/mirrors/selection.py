"""Decides which names a mirror copies, and whether it keeps the copies of deleted ones."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from node.store.metadata.holding_queues import HOLDING_SUFFIX
from node.store.metadata.mirrors.model import SET_ASIDE_NAMESPACE, StoredMirror
from node.store.metadata.policies.patterns import NamePattern, compile_pattern
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import unescape
from quorumq.v1.mirrors_pb2 import MirrorConfig


@dataclass(frozen=True, slots=True)
class Selection:
    """Holds the part of a mirror's configuration that its source evaluates."""

    namespaces: frozenset[str]  # An empty set selects all.
    pattern: NamePattern | None
    pattern_text: str
    includes_security: bool

    def covers(self, other: Selection) -> bool:
        """Returns whether this selection is sure to include every topic that `other` selects."""
        is_subset = bool(other.namespaces) and other.namespaces <= self.namespaces
        has_namespaces = not self.namespaces or is_subset
        return has_namespaces and self.pattern_text in ("", other.pattern_text)

    def has_namespace(self, namespace: str) -> bool:
        is_listed = not self.namespaces or namespace in self.namespaces
        return is_listed and namespace != SET_ASIDE_NAMESPACE

    def has_name(self, name: str) -> bool:
        """Returns whether the pattern matches an unescaped name, as clients know it."""
        return self.pattern is None or self.pattern.occurs_in(name)

    def has_topic(self, topic: Topic) -> bool:
        """Returns whether the mirror copies the topic. It never passes on another mirror's copy."""
        namespace, _, name = topic.name.partition("/")
        is_ordinary = not (topic.is_internal or topic.is_hidden or topic.mirror)
        if not (is_ordinary and self.has_namespace(namespace)):
            return False
        # The queue that holds a topic's delayed messages is selected together with the topic.
        names = name, name.removesuffix(HOLDING_SUFFIX)
        return self.pattern is None or any(
            self.has_name(unescape(stored) or stored) for stored in names
        )


@lru_cache(maxsize=256)
def selection_of(config: bytes) -> Selection:
    """Parses a serialized MirrorConfig. Raises ValueError if its pattern is invalid."""
    parsed = MirrorConfig.FromString(config)
    pattern = compile_pattern(parsed.pattern) if parsed.pattern else None
    return Selection(frozenset(parsed.namespaces), pattern, parsed.pattern, parsed.include_security)


def keeps_deleted(mirror: StoredMirror) -> bool:
    """Returns whether the topics that a mirror sets aside stay until an operator deletes them.

    Other brokers do not tell a deletion from a loss, such as a restart without data, after which
    the copy is the only one.
    """
    has_lifetime = MirrorConfig.FromString(mirror.config).HasField("keep_deleted_ms")
    return not (mirror.peer_cluster_id or has_lifetime)
