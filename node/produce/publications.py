"""Tracks the records of one call to the publisher until each has an outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import NamedTuple

from node.rpc.errors import RequestRefused

# The budgets count this much for the objects that track a record.
RECORD_OVERHEAD_BYTES = 512


class PublishedRecord(NamedTuple):
    """Tells where a record is stored. A `duplicate` has the dedup id of an earlier record, whose
    offset and time these are."""

    partition: int
    offset: int
    append_time_ms: int
    duplicate: bool


Outcome = PublishedRecord | RequestRefused


class Publication:
    """Collects the outcomes of one call, until `answer_by` in the event loop's time."""

    __slots__ = (
        "_answered",
        "_outcomes",
        "answer_by",
        "fan_out",
        "in_flight",
        "partition_epoch",
        "record_count",
        "waits_for_disk",
    )

    def __init__(
        self,
        record_count: int,
        answer_by: float,
        partition_epoch: int,
        *,
        waits_for_disk: bool = False,
        fan_out: Hashable = None,
    ) -> None:
        self.fan_out = fan_out  # names the wide fan-out of which these records are copies
        self.waits_for_disk = waits_for_disk
        self.partition_epoch = partition_epoch  # of the slot map that routed the records
        self.record_count = record_count
        self.answer_by = answer_by
        self.in_flight: set[int] = set()  # the places of the records that may be stored
        self._outcomes: dict[int, Outcome] = {}
        self._answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def is_over(self) -> bool:
        """Returns whether the caller has stopped waiting."""
        return self._answered.done()

    def set_outcome(self, place: int, outcome: Outcome) -> None:
        self._outcomes[place] = outcome
        if len(self._outcomes) == self.record_count:
            self._end()

    async def outcomes(self) -> list[Outcome]:
        timer = asyncio.get_running_loop().call_at(self.answer_by, self._end)
        try:
            await self._answered
        finally:
            timer.cancel()
        return self._final_outcomes()

    def report_to(self, done: Callable[[list[Outcome]], None]) -> None:
        """Is the alternative to `outcomes` for callers without a task."""
        timer = asyncio.get_running_loop().call_at(self.answer_by, self._end)

        def report(_answered: object) -> None:
            timer.cancel()
            done(self._final_outcomes())

        self._answered.add_done_callback(report)

    def _final_outcomes(self) -> list[Outcome]:
        known = self._outcomes
        return [known.get(place) or self._timed_out(place) for place in range(self.record_count)]

    def _end(self) -> None:
        if not self._answered.done():
            self._answered.set_result(None)

    def _timed_out(self, place: int) -> RequestRefused:
        if place in self.in_flight:
            return RequestRefused("OUTCOME_UNKNOWN", "the leader did not answer in time")
        return RequestRefused("NO_LEADER", "the partition did not accept records in time")


class PendingRecord:
    """Holds one serialized record. If `is_alone`, it must not share a batch."""

    __slots__ = ("data", "has_dedup_id", "is_alone", "place", "publication")

    def __init__(
        self, publication: Publication, place: int, data: bytes, *, has_dedup_id: bool
    ) -> None:
        self.publication = publication
        self.place = place
        self.data = data
        self.has_dedup_id = has_dedup_id
        self.is_alone = False
