"""Keeps the copies of topics apart from the cluster's live traffic.

A topic that a mirror has set aside, or that was restored under another name, is *inert* until it is
activated. Clients can use it by its new name, but no wildcard finds it, and it does not forward its
dead letters. The ACL deny entries on its former names always apply to it.

A topic that a mirror fills is *standing by*: routing skips it until the mirror is promoted.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Protocol

from cluster import features
from cluster.controller.commands import CatalogReply, Done
from node.store.metadata.holding_queues import HOLDING_SUFFIX
from node.store.metadata.mirrors.model import SET_ASIDE_NAMESPACE
from node.store.metadata.mirrors.tables import MirrorTables
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.routing.model import StoredBinding
from node.store.metadata.topics.commands import ActivateTopic
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.tables import TopicTables

_SET_ASIDE_PREFIX = f"{SET_ASIDE_NAMESPACE}/"


class History(Protocol):
    """Describes the fields of a topic that every further copy of it inherits."""

    @property
    def former_names(self) -> Sequence[str]: ...

    @property
    def is_inert(self) -> bool: ...

    @property
    def promotions_ms(self) -> Sequence[int]: ...

    @property
    def denied_sources(self) -> Sequence[str]: ...


def confines_copies(tables: TopicTables) -> bool:
    """Returns whether the cluster's machine version has the rules of this module. Older commands
    are replayed without them."""
    return tables.counters.machine_version >= features.CONFINED_COPIES


def history_of(tables: TopicTables, original: History) -> dict[str, Any]:
    """Returns the `History` fields as keyword arguments. Older commands replay without them."""
    if not confines_copies(tables):
        return {}
    keeps_sources = tables.counters.machine_version >= features.DENIED_SOURCES
    return {
        "former_names": tuple(original.former_names),
        "is_inert": original.is_inert,
        "promotions_ms": tuple(original.promotions_ms),
        "denied_sources": tuple(original.denied_sources) if keeps_sources else (),
    }


def is_inert(topic: Topic) -> bool:
    # Older releases did not store the flag, so the topics that they set aside are known by name.
    return topic.is_inert or (not topic.former_names and topic.name.startswith(_SET_ASIDE_PREFIX))


def is_live(tables: MirrorTables, topic: Topic | None) -> bool:
    """Returns whether wildcards and other indirect routes may reach the topic."""
    if topic is None or topic.is_hidden or is_inert(topic):
        return False
    return not is_standing_by(tables, topic)


def is_standing_by(tables: MirrorTables, topic: Topic | None) -> bool:
    """Returns whether the topic belongs to an unpromoted mirror, so that routing skips it.

    This ends for all topics of a mirror at once. Otherwise a message could be confirmed after
    reaching only those that are already writable.
    """
    return topic is not None and topic.mirror > 0 and tables.mirrors[topic.mirror].is_unpromoted


def awaits_promotion(tables: MirrorTables, row: StoredBinding | StoredObject) -> bool:
    """Returns whether a binding or a mapping routes nothing yet, because a mirror has copied it."""
    if isinstance(row, StoredObject):
        topic = tables.topic_by_id(row.topic_id)
    else:
        topic = tables.topic_of_subscription(row.subscription_id)
    return is_standing_by(tables, topic) or bool(tables.mirrors_of(row))


def former_names(name: str, recorded: Sequence[str]) -> tuple[str, ...]:
    """Returns the names that a topic had before it was set aside or restored under this one.

    Earlier releases recorded none, but named a copy `set-aside/NAMESPACE.NAME.NUMBER`. Since a
    namespace may contain dots, the result has a name for each dot that could be the separator.
    """
    if recorded or not name.startswith(_SET_ASIDE_PREFIX):
        return tuple(recorded)
    joined = name.removeprefix(_SET_ASIDE_PREFIX).rpartition(".")[0]
    dots = (at for at, character in enumerate(joined) if character == ".")
    return tuple(f"{joined[:at]}/{joined[at + 1 :]}" for at in dots)


def names_after_renaming(name: str, recorded: Sequence[str]) -> tuple[str, ...]:
    """Returns the former names of a renamed copy of this topic. For the queue that holds a topic's
    delayed messages, they include that topic, whose rights apply to the queue."""
    names = *former_names(name, recorded), name, name.removesuffix(HOLDING_SUFFIX)
    return tuple(dict.fromkeys(names))


def activate_topic(tables: TopicTables, command: ActivateTopic) -> CatalogReply:
    topic = tables.topic_by_id(command.topic_id)
    if topic is not None and is_inert(topic):
        names = former_names(topic.name, topic.former_names) or (topic.name,)
        tables.put(replace(topic, is_inert=False, former_names=names))
    return Done()
