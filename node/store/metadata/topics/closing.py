"""Applies the catalog commands that close and reopen topics (node/log/closing.py)."""

from __future__ import annotations

from collections.abc import Iterable

from cluster.controller.commands import CatalogRefused, CatalogReply, Done
from node.store.metadata.refusals import conflict
from node.store.metadata.topics import commands as t
from node.store.metadata.topics.model import ClosedTopic
from node.store.metadata.topics.tables import TopicTables


def close_topics(tables: TopicTables, command: t.CloseTopics) -> CatalogReply:
    for number in command.numbers:
        if number not in tables.closed_topics:
            tables.put(ClosedTopic(number=number, version=tables.version + 1))
    return Done()


def reopen_topics(tables: TopicTables, command: t.ReopenTopics) -> CatalogReply:
    reopen(tables, command.closed)
    return Done()


def reopen(tables: TopicTables, closed: Iterable[ClosedTopic]) -> None:
    for row in still_closed(tables, closed):
        tables.drop(row)


def still_closed(tables: TopicTables, closed: Iterable[ClosedTopic]) -> tuple[ClosedTopic, ...]:
    """Leaves out the topics that have been reopened, even if they were closed again."""
    return tuple(row for row in closed if tables.closed_topics.get(row.number) == row)


def refuse_reopened(tables: TopicTables, closed: tuple[ClosedTopic, ...]) -> CatalogRefused | None:
    if still_closed(tables, closed) == closed:
        return None
    return conflict("the queue may have received messages since it was found empty")
