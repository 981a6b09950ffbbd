"""Implements `quorumq top`, which derives rates from consecutive descriptions of the topics."""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Sequence
from itertools import count
from time import monotonic
from typing import Any, NamedTuple

import click

from node.cli.activity.lag import summed
from node.cli.completion import complete_topic
from node.cli.framework import option
from node.cli.framework.numbers import Seconds
from node.cli.framework.output import ItemPrinter, json_line, shown_bytes
from node.cli.framework.session import current_output, current_settings, run
from quorumq import Client
from quorumq.errors import NotFound
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.queues_pb2 import LIST_ORDER_RATE

TOPICS_MAX = 100  # Describing a topic queries all its leaders.
_AT_ONCE = 10  # Concurrent requests.
_WAITING_AT_ONCE = 200  # Concurrent requests for topics that lack a leader.
_PAUSE_S_MIN = 0.2
# This many requests precede the first output: one for the topics, and two for each of two samples.
_REQUESTS = 5
_WITHOUT_LEADER_S = 2.0  # A node waits this long for a missing leader before it answers.
_COMMITS_SPAN_S = 30.0  # Streams commit every few seconds, so their rate is a mean over this time.
_SUMS = ("backlog_records", "leased_records", "oldest_unsettled_ms", "partitions_unknown")
_COLUMNS = (
    ("topic", "topic"),
    ("subscription", "subscription"),
    ("in/s", "appended_per_s"),
    ("out/s", "settled_per_s"),
    ("backlog", "backlog_records"),
    ("leased", "leased_records"),
    ("oldest", "oldest_unsettled_ms"),
    ("size", "stored"),
    ("partitions unknown", "partitions_unknown"),
)


class Sample(NamedTuple):
    """Describes a topic or a subscription at one moment.

    `records` counts the records ever appended or settled in each partition that has answered.
    `shown` has the other columns of its row.
    """

    records: dict[int, int]
    shown: dict[str, Any]
    is_stream: bool = False


Samples = dict[tuple[str, str], Sample]  # By topic and subscription, which is "" for the topic.


@click.command("top")
@click.argument("topics", shell_complete=complete_topic, nargs=-1)
@option.with_default(
    "--interval",
    "interval_s",
    type=Seconds(min=_PAUSE_S_MIN),
    default=2.0,
    help="Refresh interval, in seconds or with a unit.",
)
@option.positive("--count", "times", help="Exit after this many refreshes.")
def command(topics: tuple[str, ...], interval_s: float, times: int | None) -> None:
    """Show live throughput and backlog, busiest topics first, until interrupted.

    Without TOPICS, the 100 busiest topics are shown. Subscriptions appear below their topic.
    """
    output = current_output()
    printer = ItemPrinter[dict[str, Any]](output.form, lambda row: json_line(row).encode())

    def show(rows: list[dict[str, Any]]) -> None:
        if output.form == "table":
            click.clear()
            output.items(rows, _COLUMNS)
            sys.stdout.flush()
        else:
            printer.print(rows)

    async def work(client: Client) -> None:
        _divide_timeout(client)
        next_topics = topics or await busiest_topics(client)
        next_at = monotonic() + interval_s
        before = await take_samples(client, next_topics, may_be_gone=not topics)
        history = deque([(monotonic(), before)])
        for refreshes in count(1):
            # Partitions without a leader make sampling last for seconds.
            await asyncio.sleep(max(_PAUSE_S_MIN, next_at - monotonic()))
            next_at = monotonic() + interval_s
            # A topic that has become busy is read once before it is shown, which gives it a rate.
            shown_topics = next_topics
            next_topics = topics or await busiest_topics(client)
            now = await take_samples(client, list(dict.fromkeys([*shown_topics, *next_topics])))
            now_at = monotonic()
            while len(history) > 1 and now_at - history[0][0] > _COMMITS_SPAN_S:
                history.popleft()
            rows = rows_of(history, now, now_at)
            show([row for row in rows if row["topic"] in shown_topics])
            history.append((now_at, now))
            if refreshes == times:
                break

    try:
        run(work)
    finally:
        printer.end()


def _divide_timeout(client: Client) -> None:
    """Makes the first output appear within a short --timeout, even if leaders are missing."""
    if current_settings().timeout_s < _REQUESTS * _WITHOUT_LEADER_S:
        client.admin.timeout_ms = max(1, client.admin.timeout_ms // _REQUESTS)


async def busiest_topics(client: Client) -> list[str]:
    found = await client.admin.list_topics(limit=TOPICS_MAX + 1)
    if len(found) > TOPICS_MAX:
        found = await client.admin.list_topics(limit=TOPICS_MAX, order=LIST_ORDER_RATE)
    return [one.name for one in found]


async def take_samples(
    client: Client, topics: Sequence[str], *, may_be_gone: bool = True
) -> Samples:
    """Samples topics and their subscriptions. A missing topic is an error unless `may_be_gone`."""
    normal_limit = asyncio.Semaphore(_AT_ONCE)
    leaderless_limit = asyncio.Semaphore(_WAITING_AT_ONCE)
    all_metadata = (await client.admin.metadata(*topics)).topics if topics else ()

    async def sample_topic(topic: str, metadata: pb.TopicMetadata) -> Samples:
        # Where a leader is missing the answer takes seconds. That must not hold up the others.
        has_leaders = all(row.HasField("leader") for row in metadata.partitions)
        limit = normal_limit if has_leaders else leaderless_limit

        async def describe(name: str) -> pb.DescribeSubscriptionResponse:
            async with limit:
                return await client.admin.describe_subscription(topic, name)

        try:
            async with limit:
                described = await client.admin.describe_topic(topic)
            subscriptions = await asyncio.gather(*map(describe, described.subscriptions))
        except NotFound as error:
            if may_be_gone or error.reason != "TOPIC_NOT_FOUND":
                return {}  # deleted meanwhile
            raise
        topic_samples = {(topic, ""): _topic(described)}
        for subscription in subscriptions:
            topic_samples[topic, subscription.subscription.name] = _subscription(subscription)
        return topic_samples

    samples: Samples = {}
    for topic_samples in await asyncio.gather(*map(sample_topic, topics, all_metadata)):
        samples |= topic_samples
    return samples


def _topic(described: pb.DescribeTopicResponse) -> Sample:
    answered = [row for row in described.partitions if not row.HasField("error")]
    return Sample(
        {row.partition: row.latest_offset for row in answered},
        {
            "stored": shown_bytes(sum(row.stored_bytes for row in answered)) if answered else None,
            "partitions_unknown": len(described.partitions) - len(answered),
        },
    )


def _subscription(described: pb.DescribeSubscriptionResponse) -> Sample:
    """Counts as settled all records before a partition's end that are not pending in some way.

    The end comes from the same response as the backlog. With an end from another moment, appended
    records would count as settled.
    """
    settled = {
        row.partition: row.next_offset
        - (row.backlog_records + row.leased_records + row.dead_lettering_records)
        - row.blocking_transaction.withheld_records
        for row in described.partitions
        if not (row.HasField("error") or row.has_no_offset)
    }
    sums = summed(described)
    is_stream = described.subscription.config.kind == pb.SUBSCRIPTION_KIND_STREAM
    return Sample(settled, {name: sums[name] for name in _SUMS}, is_stream)


def rows_of(
    history: Sequence[tuple[float, Samples]], now: Samples, now_at: float
) -> list[dict[str, Any]]:
    """Returns the table's rows: the busiest topic first, each followed by its subscriptions."""
    rates = {}
    for key, sample in now.items():
        earlier = [(at, samples) for at, samples in history if key in samples] or history
        before_at, before = earlier[0] if sample.is_stream else history[-1]
        rates[key] = _rate(before.get(key), sample, now_at - before_at)

    def order(key: tuple[str, str]) -> tuple[int, str, str]:
        topic, subscription = key
        topic_rate = rates.get((topic, "")) or 0
        return -topic_rate, topic, subscription

    return [
        {
            "topic": topic,
            "subscription": subscription,
            "settled_per_s" if subscription else "appended_per_s": rates[topic, subscription],
            **now[topic, subscription].shown,
        }
        for topic, subscription in sorted(now, key=order)
    ]


def _rate(before: Sample | None, now: Sample, seconds: float) -> int | None:
    """Returns the rate over the partitions that answered both times, or None if none did. A seek
    may have lowered a count."""
    if before is None:
        return 0
    both = before.records.keys() & now.records.keys()
    if not both:
        return None
    increases = (max(0, now.records[partition] - before.records[partition]) for partition in both)
    return round(sum(increases) / seconds)
