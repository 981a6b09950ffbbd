"""Adds sizes, backlogs and rates to the lists of topics, subscriptions and queues."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import click

from node.cli.framework import failures
from node.cli.framework.output import shown_bytes
from node.cli.framework.session import current_output
from quorumq import Client, QuorumqError
from quorumq.admin import PAGE_SIZE
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import ListOrder

SIZE_COLUMN = "size", "stored_bytes"
BACKLOG_COLUMN = "backlog", "backlog_records"
_RATE_COLUMN = "in/s", "appended_per_s"
_TOPICS_MAX = 10_000  # Beyond that, the nodes would read each one from disk.


def _order_of(_context: click.Context, _option: click.Parameter, name: str) -> int | None:
    return None if name == "name" else ListOrder.Value(f"LIST_ORDER_{name.upper()}")


sort_option = click.option(
    "--sort",
    "order",
    type=click.Choice(["name", "size", "backlog", "rate"]),
    default="name",
    callback=_order_of,
    help=f"List by name (the default), or the {PAGE_SIZE:,} highest by a figure.",
)


class ListFigures:
    """Holds the statistics of the listed topics. A figure that lacks a partition is None."""

    def __init__(self) -> None:
        self._topics: dict[str, pb.TopicStatistics | None] = {}
        self._backlogs: dict[str, dict[str, int | None]] = {}  # by topic and subscription
        self._leaderless_partitions = 0  # of all topics, since a ranked list may lack theirs

    async def load(self, client: Client, topics: Iterable[str]) -> None:
        self._topics = dict.fromkeys(filter(None, topics))
        names = list(self._topics)[:_TOPICS_MAX]
        try:
            for first in range(0, len(names), PAGE_SIZE):
                await self._load_some(client, names[first : first + PAGE_SIZE])
            totals = (await client.admin.get_statistics(max_items=1)).totals
            self._leaderless_partitions = totals.leaderless_partitions
        except QuorumqError as error:
            failures.warn(f"the sizes are unknown: {error.message}")

    async def _load_some(self, client: Client, names: list[str]) -> None:
        found = await client.admin.get_statistics(*names, max_items=PAGE_SIZE)
        if found.totals.subscriptions > len(found.subscriptions) and len(names) > 1:
            # The response was truncated, so ask for each half of the topics separately.
            await self._load_some(client, names[::2])
            await self._load_some(client, names[1::2])
            return
        for topic in found.topics:
            if topic.reported_partitions == topic.partitions:
                self._topics[topic.name] = topic
        for subscription in found.subscriptions:
            is_known = not (subscription.is_partial or subscription.has_no_offsets)
            backlog = subscription.backlog_records if is_known else None
            self._backlogs.setdefault(subscription.topic, {})[subscription.name] = backlog

    def of(self, topic: str, subscription: str = "") -> dict[str, int | float | None]:
        """Returns the fields of a row. A topic has the largest backlog of its subscriptions."""
        sums = self._topics.get(topic)
        backlogs = self._backlogs.get(topic, {})
        largest = max((one for one in backlogs.values() if one is not None), default=None)
        rate = round(sums.appended_per_s, 1) if sums and sums.HasField("appended_per_s") else None
        return {
            "stored_bytes": sums.stored_bytes if sums else None,
            "backlog_records": backlogs.get(subscription) if subscription else largest,
            "appended_per_s": rate,
        }

    def show(
        self,
        rows: Sequence[Mapping[str, Any]],
        columns: Sequence[tuple[str, str]],
        order: ListOrder | None,
    ) -> None:
        """Prints the list. Its totals go to standard error, because scripts count the lines."""
        output = current_output()
        output.items(rows, [*columns, _RATE_COLUMN] if order else columns)
        if order and self._leaderless_partitions:
            failures.warn("the order may be wrong, because some partitions have no leader")
        if output.form != "table" or len(rows) < 2:
            return
        known = [one for one in self._topics.values() if one is not None]
        bound = "at least " if len(known) < len(self._topics) else ""
        size = shown_bytes(sum(one.stored_bytes for one in known))
        backlog = sum(row["backlog_records"] or 0 for row in rows)
        totals = f"Total of {len(rows):,} rows: {bound}{size}, and a backlog of {bound}{backlog:,}."
        click.echo(nl=False)  # It flushes the table.
        click.echo(totals, err=True)
