"""Keeps a consumer's bookkeeping in step with the transactions that acknowledge its records.

An enlisted record is neither settled nor committed by the consumer, but counts for its window and
has its lease extended. A stream stores one position per partition, so its transactions commit in
the order of their records, and an abort rewinds the partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import groupby

from quorumq.consumed import (
    ACKED,
    ENLISTED,
    HELD,
    OTHERWISE,
    RELEASE,
    SETTLED,
    Action,
    ConsumedRecord,
    Enlisted,
    HeldRecords,
)
from quorumq.errors import FailedPrecondition, LeaseLost
from quorumq.inbox import Inbox
from quorumq.rewinding import first_retried, rewind
from quorumq.settling import Settler
from quorumq.stream_positions import AssignedPartition
from quorumq.stream_retries import RETRY_S
from quorumq.v1 import messaging_pb2 as pb

_RANGES_MAX = 5_000  # of one entry of a step
_REWIND_PAUSE_S = 0.05  # It keeps a consumer from spinning while transactions cannot commit.


class EnlistedRecords:
    """Implements RecordHolder for one consumer. `opening` names its subscription."""

    def __init__(
        self,
        opening: pb.OpenSession,
        inbox: Inbox,
        settler: Settler,
        replace_session: Callable[[], None],
    ) -> None:
        self._opening = opening
        self._inbox = inbox
        self._settler = settler
        self._positions = settler.positions
        self._replace_session = replace_session

    def enlist(self, record: ConsumedRecord, enlisted: Enlisted) -> bool:
        held = record.held
        index = record.offset - held.first_offset
        if held.states[index] != HELD or not held.is_latest(record):
            return record.offset in enlisted.get(held, ())
        held.states[index] = ENLISTED
        if held not in enlisted:
            enlisted[held], held.is_transactional = {}, True
            if not held.lease_id:
                self._positions.of(held.partition).is_transactional = True
        enlisted[held][record.offset] = record
        return True

    async def wait_for_turn(self, enlisted: Enlisted, deadline: float) -> None:
        while True:
            self._check_held(enlisted)
            if (blocker := self._first_blocker(enlisted)) is None:
                return
            partition, offset = blocker
            if (retried := first_retried(self._positions.of(partition))) == offset:
                # This worker may be the only one that could process the earlier record.
                self.rewind(partition, retried, RETRY_S)
                continue
            try:
                async with asyncio.timeout_at(deadline):
                    await self._inbox.changed.wait()
            except TimeoutError:
                if self._is_held(enlisted) and self._first_blocker(enlisted) == blocker:
                    self._give_up_on(partition, offset)

    def _give_up_on(self, partition: int, offset: int) -> None:
        at = self._positions.of(partition)
        # A record in another transaction is rewound by that one, unless it commits.
        if not any(held.state_of(offset) == ENLISTED for held in at.held):
            self.rewind(partition, offset, _REWIND_PAUSE_S)
        raise FailedPrecondition(
            f"record {partition}:{offset} of {self._opening.topic} precedes the transaction's"
            " records, and was not acknowledged in time. Acknowledge every record of a stream",
            reason="TRANSACTION_TIMED_OUT",
        )

    def requests(
        self, enlisted: Enlisted
    ) -> Iterator[tuple[pb.AckRequest | pb.CommitRequest, int]]:
        self._check_held(enlisted)
        opening = self._opening
        names = {
            "topic": opening.topic,
            "topic_id": opening.topic_id,
            "subscription": opening.subscription,
            "subscription_id": opening.subscription_id,
        }
        if ends := _stream_ends(enlisted):
            commit = pb.CommitRequest(**names)  # type: ignore[arg-type]
            for partition, end in ends.items():
                generation = self._positions.of(partition).generation
                commit.positions.add(partition=partition, generation=generation, position=end)
            yield commit, 1 + len(ends)
            return
        runs = [(held, run) for held, records in enlisted.items() for run in _runs(records)]
        for start in range(0, len(runs), _RANGES_MAX):
            acks = pb.AckRequest(**names)  # type: ignore[arg-type]
            some = runs[start : start + _RANGES_MAX]
            for held, same in groupby(some, lambda one: one[0]):
                acks.settlements.add(
                    partition=held.partition,
                    lease_id=held.lease_id,
                    ranges=[run for _, run in same],
                    ack=pb.Acknowledge(),
                )
            yield acks, 1 + len(some)

    def committed(self, enlisted: Enlisted) -> None:
        remaining = _still_enlisted(enlisted)
        for held, records in remaining.items():
            for offset in records:
                held.states[offset - held.first_offset] = SETTLED if held.lease_id else ACKED
            if held.lease_id:
                self._settler.ended(held, len(records))
        for partition, end in _stream_ends(remaining).items():
            self._settler.stored(partition, end)
        self._inbox.tell()

    def aborted(self, enlisted: Enlisted, action: Action, reason: str) -> None:
        firsts: dict[int, int] = {}
        for held, records in _still_enlisted(enlisted).items():
            if held.lease_id:
                self._give_back(held, records, action)
                continue
            for record in records.values():
                self._settler.retries.count_attempt(record, action)
            firsts[held.partition] = min(firsts.get(held.partition, min(records)), *records)
        for partition, first in firsts.items():
            self.rewind(partition, first, 0.0 if action.HasField("retry") else _REWIND_PAUSE_S)
            if reason == "STALE_GENERATION":
                self._settler.ask_position(partition)

    def abandoned(self, enlisted: Enlisted) -> None:
        remaining = _still_enlisted(enlisted)
        if _stream_ends(remaining):
            self._replace_session()  # Only a new assignment says where to continue.
        else:
            self.aborted(remaining, RELEASE, "")

    def rewind(self, partition: int, first: int, delay_s: float) -> None:
        rewind(self._inbox, self._settler, partition, first, delay_s)

    def _give_back(
        self, held: HeldRecords, records: dict[int, ConsumedRecord], action: Action
    ) -> None:
        """Skips the state HELD, in which another thread could acknowledge a record."""
        for offset in records:
            held.states[offset - held.first_offset] = OTHERWISE
            held.actions[offset] = action
        if not held.is_waiting:
            self._settler.wait(held)

    def _is_held(self, enlisted: Enlisted) -> bool:
        return _first_lost(enlisted) is None

    def _check_held(self, enlisted: Enlisted) -> None:
        if (lost := _first_lost(enlisted)) is not None:
            raise LeaseLost(
                f"record {lost.partition}:{lost.offset} of {lost.topic} is not held any more:"
                " its consumer was closed, or its partition was revoked or rewound"
            )

    def _first_blocker(self, enlisted: Enlisted) -> tuple[int, int] | None:
        """Returns the partition and offset of a record that the commit would skip."""
        for partition, end in _stream_ends(enlisted).items():
            offset = _first_undone(self._positions.of(partition), enlisted, end)
            if offset is not None:
                return partition, offset
        return None


def _first_undone(at: AssignedPartition, enlisted: Enlisted, end: int) -> int | None:
    for held in at.held:
        if held.first_offset >= end:
            break
        offset = held.first_undone(apart_from=enlisted.get(held, ()))
        if offset is not None and offset < end:
            return offset
    return None


def _first_lost(enlisted: Enlisted) -> ConsumedRecord | None:
    for held, records in enlisted.items():
        states, first = held.states, held.first_offset
        for offset, record in records.items():
            if states[offset - first] != ENLISTED:
                return record
    return None


def _still_enlisted(enlisted: Enlisted) -> Enlisted:
    if _first_lost(enlisted) is None:
        return enlisted
    remaining = {
        held: {at: one for at, one in records.items() if held.state_of(at) == ENLISTED}
        for held, records in enlisted.items()
    }
    return {held: records for held, records in remaining.items() if records}


def _stream_ends(enlisted: Enlisted) -> dict[int, int]:
    """Returns, by partition, the position behind the last record. It is empty for a queue."""
    ends: dict[int, int] = {}
    for held, records in enlisted.items():
        if not held.lease_id:
            ends[held.partition] = max(ends.get(held.partition, 0), max(records) + 1)
    return ends


def _runs(records: dict[int, ConsumedRecord]) -> Iterator[pb.OffsetRange]:
    for _, places in groupby(enumerate(sorted(records)), lambda place: place[1] - place[0]):
        offsets = [offset for _, offset in places]
        yield pb.OffsetRange(first=offsets[0], last=offsets[-1])
