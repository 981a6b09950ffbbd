"""Tracks the records of one call to the publisher until each has an outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from math import inf
from typing import NamedTuple, Protocol, cast

from node.base.rpc.errors import RequestRefused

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
OnOutcomes = Callable[[list[Outcome]], None]


class Submitter(Protocol):
    """The sender of records. Once it `is_withdrawn`, its unanswered records need not be stored."""

    is_withdrawn: bool


class PublishOptions(NamedTuple):
    """Applies to all records that a `submitter` sends together.

    They get their outcomes by `answer_by`, and `user` is charged for their memory. With
    `waits_for_disk`, they are retried while the leader's disk or memory is full, and their
    partition has no room meanwhile.
    """

    submitter: Submitter
    answer_by: float
    user: str
    waits_for_disk: bool


class Publication:
    """Collects the outcomes of one call, until `answer_by` in the event loop's time.

    The caller gets them all at once, from `outcomes` or `report_to`. `is_over` becomes true when
    every record has an outcome or the caller is cancelled, and later outcomes are ignored. With
    `waits_for_disk`, a record that a full disk has refused is retried until the deadline.
    """

    __slots__ = (
        "_done",
        "_missing",
        "_outcomes",
        "_timeouts",
        "answer_by",
        "fan_out",
        "in_flight",
        "is_over",
        "partition_epoch",
        "submitter",
        "waits_for_disk",
    )

    def __init__(
        self,
        record_count: int,
        answer_by: float,
        partition_epoch: int,
        timeouts: PublicationTimeouts,
        *,
        waits_for_disk: bool = False,
        fan_out: Hashable = None,
        submitter: Submitter | None = None,
    ) -> None:
        self.submitter = submitter
        self.fan_out = fan_out  # names the wide fan-out of which these records are copies
        self.waits_for_disk = waits_for_disk
        self.partition_epoch = partition_epoch  # of the slot map that routed the records
        self.answer_by = answer_by
        self.in_flight: set[int] = set()  # the indexes of the records that may be stored
        self.is_over = False
        self._outcomes: list[Outcome | None] = [None] * record_count
        self._missing = record_count
        self._done: OnOutcomes | None = None
        self._timeouts = timeouts
        timeouts.add(self)

    @property
    def is_withdrawn(self) -> bool:
        return self.submitter is not None and self.submitter.is_withdrawn

    def set_outcome(self, request_index: int, outcome: Outcome) -> None:
        if not self.is_over:
            self._outcomes[request_index] = outcome
            self._missing -= 1
            if not self._missing:
                self._end()

    def time_out(self) -> None:
        for request_index, outcome in enumerate(self._outcomes):
            if outcome is None:
                self.set_outcome(
                    request_index, timed_out(may_be_stored=request_index in self.in_flight)
                )

    async def outcomes(self) -> list[Outcome]:
        answered: asyncio.Future[list[Outcome]] = asyncio.get_running_loop().create_future()
        self.report_to(lambda outcomes: None if answered.done() else answered.set_result(outcomes))
        try:
            return await answered
        except asyncio.CancelledError:
            if not self.is_over:
                self._end()
            raise

    def report_to(self, done: OnOutcomes) -> None:
        """Passes the outcomes to `done`, for callers without a task. `done` is never called
        before this method has returned."""
        if self.is_over:
            asyncio.get_running_loop().call_soon(done, cast("list[Outcome]", self._outcomes))
        else:
            self._done = done

    def _end(self) -> None:
        self.is_over = True
        self._timeouts.remove(self)
        done, self._done = self._done, None
        if done is not None:
            done(cast("list[Outcome]", self._outcomes))


def timed_out(*, may_be_stored: bool) -> RequestRefused:
    if may_be_stored:
        return RequestRefused("OUTCOME_UNKNOWN", "the leader did not answer in time")
    return RequestRefused("NO_LEADER", "the partition did not accept records in time")


class Expiring(Protocol):
    """Anything that PublicationTimeouts can end: a Publication or a GroupCopies."""

    answer_by: float

    @property
    def is_withdrawn(self) -> bool: ...

    def time_out(self) -> None: ...


class PublicationTimeouts:
    """Ends publications at their deadlines.

    Nearly all are answered long before that, so they share one timer for the earliest deadline.
    Only those that are still open when it fires get timers of their own.
    """

    def __init__(self) -> None:
        self._recent: dict[Expiring, None] = {}  # covered by the shared timer
        self._timers: dict[Expiring, asyncio.Handle] = {}
        self._shared_timer: asyncio.Handle | None = None
        self._shared_deadline = inf

    def add(self, publication: Expiring) -> None:
        self._recent[publication] = None
        if publication.answer_by < self._shared_deadline:
            if self._shared_timer is not None:
                self._shared_timer.cancel()
            self._shared_deadline = publication.answer_by
            self._shared_timer = asyncio.get_running_loop().call_at(
                self._shared_deadline, self._start_timers
            )

    def remove(self, publication: Expiring) -> None:
        if publication in self._recent:
            del self._recent[publication]
        else:
            self._timers.pop(publication).cancel()

    def __iter__(self) -> Iterator[Expiring]:
        """Yields the open publications, which may end meanwhile."""
        return iter((*self._recent, *self._timers))

    def _start_timers(self) -> None:
        loop = asyncio.get_running_loop()
        for publication in self._recent:
            self._timers[publication] = loop.call_at(publication.answer_by, publication.time_out)
        self._recent = {}
        self._shared_timer = None
        self._shared_deadline = inf


@dataclass(slots=True, eq=False)
class PendingRecord:
    """Holds one serialized record. If `is_alone`, it must not share a batch."""

    publication: Publication
    request_index: int
    data: bytes
    has_dedup_id: bool
    is_alone: bool = False
