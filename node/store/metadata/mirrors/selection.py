"""Decides which names a mirror copies."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

from node.store.metadata.holding_queues import HOLDING_SUFFIX
from node.store.metadata.mirrors.model import SET_ASIDE_NAMESPACE
from node.store.metadata.policies.patterns import NamePattern, compile_pattern
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import unescape
from quorumq.v1.mirrors_pb2 import MirrorConfig


@dataclass(frozen=True, slots=True)
class Selection:
    """Holds the part of a mirror's configuration that its source evaluates."""

    namespaces: frozenset[str]
    pattern: NamePattern | None
    pattern_text: str
    includes_security: bool

    def covers(self, other: Selection) -> bool:
        """Returns whether this is sure to have every topic of the other one."""
        has_namespaces = not self.namespaces or frozenset() < other.namespaces <= self.namespaces
        return has_namespaces and self.pattern_text in ("", other.pattern_text)

    def has_namespace(self, namespace: str) -> bool:
        is_listed = not self.namespaces or namespace in self.namespaces
        return is_listed and namespace != SET_ASIDE_NAMESPACE

    def has_name(self, name: str) -> bool:
        """Takes a name as the clients of the source know it."""
        return self.pattern is None or self.pattern.occurs_in(name)

    def has_topic(self, topic: Topic) -> bool:
        """A topic's delayed messages go with it. The copies of other mirrors are not passed on."""
        namespace, _, name = topic.name.partition("/")
        is_ordinary = not (topic.is_internal or topic.is_hidden or topic.mirror)
        if not (is_ordinary and self.has_namespace(namespace)):
            return False
        names = name, name.removesuffix(HOLDING_SUFFIX)
        return self.pattern is None or any(self.has_name(unescape(one) or one) for one in names)


@lru_cache(maxsize=256)
def selection_of(config: bytes) -> Selection:
    """Takes a serialized MirrorConfig. Raises ValueError if its pattern is invalid."""
    parsed = MirrorConfig.FromString(config)
    pattern = compile_pattern(parsed.pattern) if parsed.pattern else None
    return Selection(frozenset(parsed.namespaces), pattern, parsed.pattern, parsed.include_security)
