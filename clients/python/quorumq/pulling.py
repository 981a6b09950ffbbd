"""Leases and settles the records of a queue with single requests, without a consumer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple, get_args

from quorumq import methods
from quorumq.connection import ATTEMPT_TIMEOUT_S, Connection
from quorumq.consumed import cut_reason
from quorumq.errors import LeaseLost, from_message
from quorumq.read_batch import ReadBatch
from quorumq.records import Record
from quorumq.settling import DONE
from quorumq.v1 import messaging_pb2, records_pb2
from quorumq.v1.columns_pb2 import OpaqueDelivery

Outcome = Literal["ack", "release", "retry", "dead_letter", "discard"]


class PulledRecord(NamedTuple):
    """A record that `Client.pull` has leased.

    ```python
    await client.admin.create_topic("uploads")
    await client.admin.create_subscription("uploads", "web", kind="queue")
    await client.send("uploads", b"cat.png")

    for pulled in await client.pull("uploads", "web", 10, wait_ms=20_000):
        print(pulled.record.value)
        await client.settle([pulled.receipt])
    ```

    ```text
    b'cat.png'
    ```

    Attributes:
        record: The `Record`.
        receipt: A string with which any process can settle the record until its lease expires.
        delivery_count: The number of deliveries, including this one.
        failed_attempts: The number of earlier deliveries that failed.
    """

    record: Record
    receipt: str
    delivery_count: int
    failed_attempts: int


async def pull(
    connection: Connection, request: messaging_pb2.PullRequest, *, timeout_s: float
) -> list[PulledRecord]:
    """`request` without ids: they make it repeatable. Raises RecordTooLarge if nothing but records
    that are came."""
    request.session_id = connection.new_id()
    request.request_id = "1"
    request.accept_codecs.append(records_pb2.CODEC_ZSTD)
    wait_s = request.wait_ms / 1000
    response = await connection.call(
        methods.PULL, request, timeout_s=wait_s + timeout_s, attempt_s=wait_s + ATTEMPT_TIMEOUT_S
    )
    if response.records_skipped and not response.deliveries:
        raise from_message(response.records_skipped[0].error)
    pulled: list[PulledRecord] = []
    for delivery in response.deliveries:
        batch = ReadBatch(request.topic, OpaqueDelivery.FromString(delivery.SerializeToString()))
        records = {record.offset: record for record in batch}
        receipts = iter(delivery.receipts)
        pulled += (
            PulledRecord(records[at], next(receipts), told.delivery_count, told.failed_attempts)
            for told in delivery.ranges
            for at in range(told.first, told.last + 1)
        )
    return pulled


async def settle(
    connection: Connection,
    receipts: Sequence[str],
    outcome: Outcome,
    *,
    delay_ms: int | None,
    reason: str,
    timeout_s: float,
) -> None:
    """Raises LeaseLost when some were not held any more; the others are settled."""
    if not receipts:
        return
    settlement = messaging_pb2.Settlement(receipts=receipts)
    match outcome:
        case "ack":
            settlement.ack.SetInParent()
        case "release":
            settlement.release.SetInParent()
        case "retry":
            retry = messaging_pb2.Retry(delay_ms=delay_ms, reason=cut_reason(reason))
            settlement.retry.CopyFrom(retry)
        case "dead_letter":
            letter = messaging_pb2.DeadLetter(reason=cut_reason(reason))
            settlement.dead_letter.CopyFrom(letter)
        case "discard":
            settlement.dead_letter.discard = True
        case _:
            raise ValueError(f"an outcome is one of {get_args(Outcome)}, not {outcome!r}")
    request = messaging_pb2.AckRequest(settlements=[settlement])
    response = await connection.call(methods.ACK, request, timeout_s=timeout_s)
    for result in response.results:
        if result.HasField("error"):
            raise from_message(result.error)
    lost = sum(result.outcome not in DONE for result in response.results)
    if lost:
        raise LeaseLost(f"{lost} of {len(receipts)} records: somebody else may get them")
