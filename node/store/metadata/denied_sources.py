"""Records in a topic that it may hold records from resources which an ACL entry denies.

A user who may not read a resource must not read its records after they are forwarded to another
topic either, even once that route is deleted. The topic therefore lists its *denied sources*.

Each is the resource of a deny entry: a topic pattern, `PATTERN::SUBSCRIPTION` or an `mqtt-topic:`
filter. It names no principal, and has an effect only while an entry covers it. MQTT queues can also
have `SOURCE via FILTER`, for an outbound mapping that was deleted.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from itertools import islice

from cluster import features
from cluster.controller.commands import CatalogReply, Done
from node.store.metadata.security.tables import SecurityTables
from node.store.metadata.topics.commands import AddDeniedSources
from node.store.metadata.topics.model import Topic

SUBSCRIPTION_SEPARATOR = "::"
MAPPING_SEPARATOR = " via "
ANY_SOURCE = "*"  # replaces a list that is too long; every deny of `consume` covers it
DENIED_SOURCES_MAX = 1_000  # of one topic

_PAGES_BEGIN = b"d"
_PAGES_END = b"e"


def merged_sources(old: Iterable[str], new: Iterable[str]) -> tuple[str, ...]:
    sources = {*old, *new}
    if ANY_SOURCE in sources or len(sources) > DENIED_SOURCES_MAX:
        mapped = sorted(source for source in sources if MAPPING_SEPARATOR in source)
        return (ANY_SOURCE, *mapped[:DENIED_SOURCES_MAX])
    return tuple(sorted(sources))


def with_sources(topic: Topic, sources: Iterable[str]) -> Topic:
    return replace(topic, denied_sources=merged_sources(topic.denied_sources, sources))


def add_denied_sources(tables: SecurityTables, command: AddDeniedSources) -> CatalogReply:
    for topic in filter(None, map(tables.topic_by_id, command.topic_ids)):
        changed = with_sources(topic, command.sources)
        if changed != topic:
            tables.put(changed)
            tables.access_changes += 1
    return Done()


def list_inheriting(tables: SecurityTables, topic: Topic, *, is_listed: bool) -> None:
    """Adds a topic to the on-disk index of those that can inherit deny entries, or removes it.
    The index spares a scan of all shared topics."""
    can_inherit = topic.denied_sources or topic.former_names
    if can_inherit and tables.counters.machine_version >= features.DENIED_SOURCES:
        tables.pages.put(_page_name(topic.number), b"" if is_listed else None)


def inheriting_numbers(tables: SecurityTables, after: int, count: int) -> list[int]:
    """Returns up to `count` topic numbers above `after` from the index of `list_inheriting`."""
    pages = tables.pages.scan(_page_name(after + 1), _PAGES_END)
    return [int.from_bytes(name[1:]) for name, _ in islice(pages, count)]


def _page_name(number: int) -> bytes:
    return _PAGES_BEGIN + number.to_bytes(8)
