"""Finds the dead letters that a topic's queues keep, for `quorumq dlq`."""

from __future__ import annotations

from typing import Any

from node.cli.framework import failures
from node.cli.framework.output import record_dict
from quorumq import Client
from quorumq.errors import QuorumqError
from quorumq.records import record_of
from quorumq.v1 import admin_pb2 as pb


async def keepers_of(client: Client, topic: str, named: str | None) -> list[str]:
    """Returns the queues whose dead letters a command selects, or none if it selects the topic's
    records. The records of a dead-letter target go first, unless a queue is `named`."""
    if named is not None:
        return [named]
    try:
        rows = await client.admin.list_subscriptions(topic)
        queues = [row.name for row in rows if row.config.kind == pb.SUBSCRIPTION_KIND_QUEUE]
        keepers = [name for name in queues if await _keeps_letters(client, topic, name)]
        topics = (await client.admin.get_statistics(topic)).topics if keepers else []
    except QuorumqError:
        return []  # The command itself reports a bad name or an outage.
    if not any(row.is_dead_letter_topic and row.dead_letter_records for row in topics):
        return keepers
    failures.warn(f"--kept-by selects the dead letters that stay in {', '.join(keepers)}")
    return []


async def _keeps_letters(client: Client, topic: str, subscription: str) -> bool:
    described = await client.admin.describe_subscription(topic, subscription)
    return any(part.account.waiting_dead_letters for part in described.partitions)


async def list_kept(
    client: Client, topic: str, keepers: list[str], count: int
) -> list[dict[str, Any]]:
    """Returns the `count` oldest dead letters, with the fields that those of a topic have."""
    found = list[tuple[pb.BrowsedRecord, str]]()
    states = [pb.RECORD_STATE_DEAD_LETTERING]
    for keeper in keepers:
        enough = len(found) + count
        async for browsed in client.admin.browse_records(topic, keeper, states=states):
            found.append((browsed, keeper))
            if len(found) == enough:
                break
    found.sort(key=lambda pair: pair[0].append_time_ms)
    return [
        await kept_letter_dict(client, topic, keeper, browsed) for browsed, keeper in found[:count]
    ]


async def kept_letter_dict(
    client: Client, topic: str, keeper: str, browsed: pb.BrowsedRecord
) -> dict[str, Any]:
    if browsed.HasField("record"):
        record = record_of(
            browsed.record,
            topic=topic,
            partition=browsed.partition,
            offset=browsed.offset,
            append_time_ms=browsed.append_time_ms,
        )
    else:  # It is too large for a listing.
        record, _ = await client.admin.get_entry(topic, browsed.partition, browsed.offset)
    return record_dict(record) | {
        "reason": browsed.dead_letter_reason,
        "attempts": browsed.failed_attempts,
        "last_at_ms": browsed.given_up_at_ms,
        "subscription": keeper,
    }


async def summarize_kept(
    client: Client, topic: str, keepers: list[str]
) -> pb.SummarizeDeadLettersResponse:
    total = pb.SummarizeDeadLettersResponse()
    for keeper in keepers:
        summary = await client.admin.summarize_dead_letters(topic, kept_by=keeper)
        summary.ungrouped_records += total.ungrouped_records
        total.MergeFrom(summary)
    return total
