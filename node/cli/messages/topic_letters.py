"""Finds the dead letters that are stored in a dead-letter topic, for `quorumq dlq`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from heapq import nsmallest
from itertools import groupby
from operator import itemgetter
from typing import Any

from node.base.records.deaths import DEATHS_HEADER, LETTER_PREFIX, parse_deaths, reason_of
from node.cli.framework import session
from node.cli.framework.output import record_dict
from node.cli.messages.merged_reader import MergedReader
from quorumq import Client, Reader, Record
from quorumq.v1 import admin_pb2 as pb


def reader_factory(client: Client, topic: str) -> Callable[..., Reader]:
    return partial(
        client.reader,
        topic,
        follow=False,
        timeout_ms=int(session.current_settings().timeout_s * 1000),
    )


async def list_unsettled(
    client: Client, topic: str, count: int
) -> tuple[list[pb.ListedDeadLetter], int] | None:
    """Returns the first `count` dead letters of each partition, and the number of other records.

    Returns None if a partition cannot list them, because its leader is missing or not upgraded.
    """
    letters = defaultdict[int, list[pb.ListedDeadLetter]](list)
    other_count = 0
    token = ""
    while True:
        page = await client.admin.summarize_dead_letters(
            topic, max_records=1, page_token=token, list_letters=True
        )
        counted = page.ungrouped_records + sum(group.record_count for group in page.groups)
        is_fully_listed = counted == len(page.letters)
        if not is_fully_listed or any(part.HasField("error") for part in page.scanned):
            return None
        for letter in page.letters:
            letters[letter.partition].append(letter)
        other_count += page.other_records
        token = page.next_page_token
        if token and len(letters[page.scanned[-1].partition]) >= count:
            token = await _token_after(client, topic, page.scanned[-1].partition)
        # An ordinary topic, given by mistake, may be too long to be read to its end.
        if not token or other_count >= count:
            return [one for found in letters.values() for one in found[:count]], other_count


async def _token_after(client: Client, topic: str, partition: int) -> str:
    """Returns the token that skips the rest of a partition, or none if it is the last one."""
    # This module is slow to import, and most listings do not need it.
    from node.delivery.subscriptions.partition_pages import encode_page_token

    described = await client.admin._connection.topic(
        topic, timeout_s=client.admin._timeout_s, confirm_partitions=True
    )
    return encode_page_token(partition + 1, 0) if partition + 1 < described.partition_count else ""


async def read_listed(
    open_reader: Callable[..., Reader], letters: list[pb.ListedDeadLetter], count: int
) -> list[dict[str, Any]]:
    """Returns the records of the `count` oldest listed dead letters, which the listing lacks."""
    rows = list[dict[str, Any]]()
    for partition, group in groupby(letters, lambda letter: letter.partition):
        wanted = {letter.offset: letter for letter in group}
        async with open_reader(partitions=[partition], start=min(wanted)) as records:
            last = max(wanted)
            async for record in records:
                if record.offset in wanted and (row := letter_dict(record)):
                    rows.append(row | source_fields(wanted[record.offset]))
                if record.offset >= last:
                    break
        rows = nsmallest(count, rows, key=itemgetter("append_time_ms"))
    return rows


def source_fields(letter: pb.ListedDeadLetter) -> dict[str, str]:
    return {"topic": letter.source_topic, "subscription": letter.source_subscription}


async def read_all(reader: Reader | MergedReader, count: int) -> tuple[list[dict[str, Any]], int]:
    """Reads the topic itself, as a fallback for `list_unsettled`. This includes settled dead
    letters, and waits for partitions that have no leader."""
    rows = list[dict[str, Any]]()
    other_count = 0
    async for batch in reader.batches():
        for record in batch:
            if row := letter_dict(record):
                rows.append(row)
            else:
                other_count += 1
            if count in (len(rows), other_count):
                return rows, other_count
    return rows, other_count


def letter_dict(record: Record) -> dict[str, Any] | None:
    """Returns the record's fields with the broker's notes, or None if it is not a dead letter."""
    notes = {
        header.name.removeprefix(LETTER_PREFIX).replace("-", "_"): header.value
        for header in record.headers
        if header.name.startswith(LETTER_PREFIX)
    } or _death_notes(record)
    if not notes:
        return None
    row = record_dict(record)
    del row["topic"]
    renamed = {"partition": "source_partition", "offset": "source_offset"}
    return row | {renamed.get(name, name): value for name, value in notes.items()}


def _death_notes(record: Record) -> dict[str, Any]:
    """Describes a record that came through an exchange in the terms of a dead-letter topic."""
    value = next((one.value for one in record.headers if one.name == DEATHS_HEADER), None)
    if not isinstance(value, bytes) or (history := parse_deaths(value)) is None:
        return {}
    death = history.deaths[0]
    origin = history.origin
    notes = {
        "reason": reason_of(history),
        "queue": death.queue,
        "topic": origin.topic or death.queue,
        "last_at_ms": origin.at_ms or death.first_at_ms,
    }
    if origin.topic:
        notes["subscription"] = origin.subscription
        notes["attempts"] = origin.failed_attempts
        notes["partition"] = origin.partition
        notes["offset"] = origin.offset
    return notes
