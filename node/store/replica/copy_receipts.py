"""Deduplicates fan-out requests in a shared group.

An AppendCopiesRequest stores a *copy* of a batch in each of several topics of the group. Its sender
retries it after a lost response, and must then learn which copies were stored the first time.

The sender is therefore recorded as an idempotent producer of the group's own partition, and expires
like any other. Its state is a bitmap of the copies of its latest request that were not stored. The
leader answers a retry without logging it, so mirrors and salvage can assume that every logged
command was applied.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bytes_of
from node.partition.producers import KnownProducer
from node.store.replica.codec import bits_of
from node.v1.shared_pb2 import CopiesReceipt

_EPOCH = 1  # All senders have this producer epoch.


def earlier_answer(
    machine: PartitionMachine, producer_id: int, sequence: int
) -> list[int] | c.CommandRefused | None:
    """Checks the sequence number of a request.

    Returns None for a new request, the positions of the unstored copies for a retry of the latest
    request, and a refusal for a request that is out of sequence.
    """
    producer = machine.producers.get(producer_id)
    if producer is not None and producer.next_sequence == sequence + 1:
        bits = bits_of(producer.state)
        return [position for position in range(bits.bit_length()) if bits >> position & 1]
    answer = machine.producers.check(c.ProducerSequence(producer_id, _EPOCH, sequence), 1)
    assert not isinstance(answer, c.Appended), "a shared group has no records of its own"
    return answer


def note_receipt(
    machine: PartitionMachine, receipt: CopiesReceipt, replies: Sequence[object]
) -> None:
    """Records which copies of an applied request were not stored.

    `replies` has the result of each logged copy, in order. The leader did not log the copies in
    `receipt.omitted`, so they have no reply.
    """
    unstored = bits_of(receipt.omitted)
    position = 0
    for reply in replies:
        while unstored >> position & 1:
            position += 1
        if type(reply) is not c.Appended and _has_refusal(reply):
            unstored |= 1 << position
        position += 1
    machine.log_time_ms = max(machine.log_time_ms, receipt.log_time_ms)
    machine.advance_wall_time(receipt.wall_time_ms)
    producer = KnownProducer(
        epoch=_EPOCH,
        next_sequence=receipt.sequence + 1,
        last_offset=-1,
        log_time_ms=machine.log_time_ms,
        window=b"",
        state=bytes_of(unstored),
    )
    machine.producers.put(receipt.producer_id, producer)


def _has_refusal(reply: object) -> bool:
    if isinstance(reply, c.AppendedInPart):
        return any(isinstance(answer, c.CommandRefused) for _, answer in reply.parts)
    return isinstance(reply, c.CommandRefused)
