"""Lets a shared group recognize a repeated request to store copies in many instances.

Each sender is a producer of the group's own partition, and expires like any other. Its state has a
bit for each copy of its latest request that was not stored. The leader answers a repeat without
logging it, so mirrors and salvage can take every logged command for an applied one.
"""

from __future__ import annotations

from collections.abc import Sequence

from node.partition import commands as c
from node.partition.machine import PartitionMachine
from node.partition.offset_bits import bytes_of
from node.partition.producers import KnownProducer
from node.store.replica.codec import bits_of
from node.v1.shared_pb2 import CopiesReceipt

_EPOCH = 1


def earlier_answer(
    machine: PartitionMachine, producer_id: int, sequence: int
) -> list[int] | c.CommandRefused | None:
    """Returns the places of the unstored copies for a repeat, and None for the next request."""
    known = machine.producers.get(producer_id)
    if known is not None and known.next_sequence == sequence + 1:
        bits = bits_of(known.state)
        return [place for place in range(bits.bit_length()) if bits >> place & 1]
    answer = machine.producers.check(c.ProducerSequence(producer_id, _EPOCH, sequence), 1)
    assert not isinstance(answer, c.Appended), "a shared group has no records of its own"
    return answer


def note_receipt(
    machine: PartitionMachine, receipt: CopiesReceipt, replies: Sequence[object]
) -> None:
    """Takes the replies to the copies that the leader has not omitted, in their order."""
    unstored = bits_of(receipt.omitted)
    place = 0
    for reply in replies:
        while unstored >> place & 1:
            place += 1
        if type(reply) is not c.Appended and _has_refusal(reply):
            unstored |= 1 << place
        place += 1
    machine.log_time_ms = max(machine.log_time_ms, receipt.log_time_ms)
    machine.wall_time_ms = max(machine.wall_time_ms, receipt.wall_time_ms)
    known = KnownProducer(
        epoch=_EPOCH,
        next_sequence=receipt.sequence + 1,
        last_offset=-1,
        log_time_ms=machine.log_time_ms,
        window=b"",
        state=bytes_of(unstored),
    )
    machine.producers.put(receipt.producer_id, known)


def _has_refusal(reply: object) -> bool:
    if isinstance(reply, c.AppendedInPart):
        return any(isinstance(answer, c.CommandRefused) for _, answer in reply.runs)
    return isinstance(reply, c.CommandRefused)
