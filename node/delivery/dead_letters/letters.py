"""Handles the headers that describe a dead letter's origin, and stores dead letters exactly once.

Each time that a record goes to a dead-letter topic, it gets a set of headers that begins with
`reason`. A dead-letter exchange keeps the history in DEATHS_HEADER instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from node.base.background.timing import RETRY_S, backoff_s
from node.base.records.deaths import DEATHS_HEADER, LETTER_PREFIX, deaths_of
from node.base.records.headers import exchange_field, remove_exchange, remove_headers
from node.base.records.ingest import BYTES_LIMIT, BatchLimits
from node.base.records.timestamps import APPEND_TIMED, mark_batch
from node.base.rpc.errors import RequestRefused
from node.log.produce.overflow import AppendGate
from node.partition.commands import Append, Appended
from node.store.metadata.partition_router import SMALL_PARTITION_SHARE, PartitionRouter, propose
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import settings_of
from node.store.replica.local import LocalReplica
from node.store.storage.disk_watch import DiskRoom
from node.v1 import consume_pb2 as pb
from quorumq.v1 import records_pb2

# A command holds this much, and at least one record.
BATCH_BYTES = 256 << 10
BATCH_RECORDS = 1_000
_RETRY_S_MAX = 10.0
_GATE_RETRY_S = 0.01

RETURN_PREFIX = "back from "  # of the topic id in the origin of redriven copies
_FIRST = LETTER_PREFIX + "reason"  # the first header that a dead letter gets
BARE_HEADER = ("record", "omitted")  # the last header of a dead letter that has only its origin
_HEADER_BYTES = 256 << 10  # allowed above the largest record
_DEATHS_MAX = 4  # A record's headers describe this many of its deaths.

LIMITS = BatchLimits(
    record_bytes_max=BYTES_LIMIT + _HEADER_BYTES,
    batch_bytes_max=BYTES_LIMIT + _HEADER_BYTES,
    checks_headers=False,
)


class Letter(NamedTuple):
    """Describes a dead letter's origin by the names at that time. The partition may be unknown."""

    reason: str
    topic: str
    partition: int | None
    subscription: str
    at_ms: int = 0  # when it was given up


def encoded(headers: Sequence[tuple[str, str | int]]) -> bytes:
    """Returns a Record that has only these headers, of which `reason` must be the first. Protobuf
    fields may come in any order, so it can be appended to an encoded record."""
    record = records_pb2.Record()
    for name, value in headers:
        header = record.headers.add(name=LETTER_PREFIX + name)
        if isinstance(value, str):
            header.value = value.encode()
            header.type = records_pb2.HEADER_TYPE_STRING
        else:
            is_time = name.endswith("-ms")
            header.value = value.to_bytes(8, "big")
            header.type = (
                records_pb2.HEADER_TYPE_TIMESTAMP_MS if is_time else records_pb2.HEADER_TYPE_INT64
            )
    return record.SerializeToString()


def letter_of(record: records_pb2.Record) -> Letter | None:
    """Returns how a dead-letter topic's record was last given up, or None for other records."""
    headers = {header.name: header.value for header in record.headers}
    if _FIRST not in headers:
        return None
    return Letter(
        headers[_FIRST].decode(),
        headers[LETTER_PREFIX + "topic"].decode(),
        int.from_bytes(headers[LETTER_PREFIX + "partition"], "big"),
        headers[LETTER_PREFIX + "subscription"].decode(),
        int.from_bytes(headers.get(LETTER_PREFIX + "last-at-ms", b""), "big"),
    )


def is_bare(record: records_pb2.Record) -> bool:
    """Returns whether a dead letter was stored without the record that was given up."""
    return bool(record.headers) and record.headers[-1].name == LETTER_PREFIX + BARE_HEADER[0]


def may_be_letter(data: bytes) -> bool:
    """Rules out most other records without parsing them."""
    return _FIRST.encode() in data or DEATHS_HEADER.encode() in data


def without_letter(data: bytes, *, is_letter: bool) -> bytes:
    """Returns the record as it was before it was dead-lettered, without its delay and expiry.

    Neither applies after a redrive, and a client would enforce the expiry in its own buffer.
    """
    record = records_pb2.Record.FromString(data)
    exchange = ""
    set_starts = [n for n, header in enumerate(record.headers) if header.name == _FIRST]
    if set_starts:
        del record.headers[set_starts[-1] :]
    elif is_letter and (history := deaths_of(record)) is not None:
        if history.HasField("origin"):
            exchange = history.origin.exchange
            key = history.origin.routing_key
        else:
            exchange = history.deaths[0].exchange
            key = "".join(history.deaths[0].routing_keys[:1])
        # Applications count deaths to limit retries, so the history goes like a failure count.
        remove_headers(record, lambda name: name == DEATHS_HEADER)
        remove_exchange(record)
        record.subject = key
        record.dedup_id = ""
    record.ClearField("due")
    record.ClearField("expiry")
    return record.SerializeToString() + exchange_field(exchange)


def without_oldest_deaths(record: bytes) -> bytes:
    """Drops the oldest dead-letter headers. They would grow without bound if subscriptions name
    each other's topics."""
    if record.count(_FIRST.encode()) < _DEATHS_MAX:
        return record
    parsed = records_pb2.Record.FromString(record)
    set_starts = [n for n, header in enumerate(parsed.headers) if header.name == _FIRST]
    if len(set_starts) >= _DEATHS_MAX:
        # With the set that the caller adds, _DEATHS_MAX remain.
        del parsed.headers[set_starts[0] : set_starts[1 - _DEATHS_MAX]]
    return parsed.SerializeToString()


def numbered_by(router: PartitionRouter, local: LocalReplica, topic: Topic) -> str:
    """Returns the id under which destinations deduplicate this partition's letters. It changes with
    a forced recovery, after which the partition may reuse numbers."""
    group = router.catalog.host_group(local.group_id)
    recovered_at_ms = 0 if group is None else group.recovered_at_ms
    return f"{topic.topic_id} since {recovered_at_ms}" if recovered_at_ms else topic.topic_id


def retry_after_s(failures: int) -> float:
    return backoff_s(failures, 2 * RETRY_S, _RETRY_S_MAX)


async def store_once(
    router: PartitionRouter,
    local: LocalReplica,
    append: Append,
    disk: DiskRoom,
    gate: AppendGate = lambda _local, _append: True,
) -> pb.DeadLettersResponse:
    """Proposes the Append on the leader, deduplicated by its `origin`. Raises RequestRefused."""
    assert append.origin is not None, "a repeat could not be detected"
    topic = router.catalog.topic(local.topic)
    if topic and settings_of(topic).uses_append_time:
        mark_batch(append, APPEND_TIMED)
    while True:
        router.refuse_if_full(
            local, disk_full=disk.full, reserve_share=SMALL_PARTITION_SHARE, frees_space=True
        )
        host = router.instances.host(local.group_id) or local
        if local.backup_hold.is_active or host.backup_hold.is_active:
            raise RequestRefused("THROTTLED", "a backup is capturing the partition")
        append.stamp = local.store.stamp()
        if gate(local, append):
            break
        await asyncio.sleep(_GATE_RETRY_S)
    append.grants = local.store.granters.grants(append)
    try:
        reply = await propose(local, append)
    except RequestRefused as refused:
        if refused.error.already_stored:
            return _stored_below(local, refused.error.expected_sequence)
        # A fence refuses a repeat too, and the sender would then store it in another partition.
        if refused.reason == "STALE_PARTITIONS":
            repeat = local.store.machine.origins.check(append.origin)
            if repeat:
                return _stored_below(local, repeat.expected_sequence)
        raise
    assert isinstance(reply, Appended), f"{reply}"
    return _stored_below(local, append.origin.number + reply.record_count)


def _stored_below(local: LocalReplica, number: int | None) -> pb.DeadLettersResponse:
    return pb.DeadLettersResponse(next_number=number, index=local.group.applied_index)
