"""Tracks records for several topics of one shared group, until each has an outcome.

One `GroupCopies` stands for all these topics, and waits in the `CopyBacklog` of each. Nothing is
kept for each record of a topic, unless that topic has to send the copies in a batch of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from node.base.rpc.errors import RequestRefused
from node.log.produce.publications import (
    OnOutcomes,
    PendingRecord,
    Publication,
    PublishOptions,
    timed_out,
)
from node.store.metadata.topics.model import Topic


class Lane(NamedTuple):
    """The key by which copies are merged into requests. A lane has one request in flight.

    `host_id` is the shared group. A lane with a `fan_out` must pass the FanOutWindow. Withdrawable
    copies have their own lane, because other copies would keep their request alive.
    """

    host_id: int
    fan_out: Hashable
    is_withdrawable: bool


@dataclass(slots=True, eq=False, kw_only=True)
class GroupCopies:
    """Holds records that each of several topics gets, and that fit into one batch.

    A topic that does not simply store them reports to the callback that `listener_for` returns, or
    through the publication that `publication_for` opens. `ended` is called when no topic is left.
    """

    lane: Lane
    records: Sequence[bytes]
    size: int  # the memory that the first topic is charged
    repeat_bytes: int  # the charge for each further topic
    has_dedup_ids: bool
    answer_by: float
    options: PublishOptions
    listener_for: Callable[[Topic], OnOutcomes]
    publication_for: Callable[[GroupCopies, Topic], Publication]
    ended: Callable[[GroupCopies], None]
    _topics: dict[CopyBacklog, Topic] = field(default_factory=dict)  # those without an outcome

    @property
    def is_withdrawn(self) -> bool:
        return self.options.submitter.is_withdrawn

    def add_topic(self, backlog: CopyBacklog, topic: Topic) -> None:
        self._topics[backlog] = topic

    def remove_topic(self, backlog: CopyBacklog) -> None:
        """Notes that a topic is done with the copies, unless they have timed out before."""
        if self._topics.pop(backlog, None) is not None and not self._topics:
            self.ended(self)

    def refuse(self, backlog: CopyBacklog, why: RequestRefused) -> None:
        if (topic := self._topics.get(backlog)) is not None:
            self.listener_for(topic)([why] * len(self.records))
            self.remove_topic(backlog)

    def unpack(self, backlog: CopyBacklog) -> list[PendingRecord]:
        """Turns one topic's copies into ordinary records. There are none after a timeout."""
        if (topic := self._topics.get(backlog)) is None:
            return []
        publication = self.publication_for(self, topic)
        self.remove_topic(backlog)
        return [
            PendingRecord(publication, request_index, data, self.has_dedup_ids)
            for request_index, data in enumerate(self.records)
        ]

    def fail(self, why: RequestRefused) -> None:
        """Refuses the copies that are still waiting. Those in flight get an unknown outcome."""
        for backlog in list(self._topics):
            was_waiting = backlog.discard(self)
            self.refuse(backlog, why if was_waiting else timed_out(may_be_stored=True))

    def time_out(self) -> None:
        self.fail(timed_out(may_be_stored=False))


CopyBatch = tuple[GroupCopies, ...]


class CopyBacklog:
    """Holds the unanswered copies for one topic, in order. Those `sent` are in a request."""

    __slots__ = ("sent", "waiting", "waiting_bytes")

    def __init__(self) -> None:
        self.sent: CopyBatch = ()
        self.waiting: list[GroupCopies] = []
        self.waiting_bytes = 0

    def add(self, copies: GroupCopies, topic: Topic) -> None:
        copies.add_topic(self, topic)
        self.waiting.append(copies)
        self.waiting_bytes += copies.size

    def discard(self, copies: GroupCopies) -> bool:
        """Removes the copies if they are waiting, and returns whether they were."""
        if copies not in self.waiting:
            return False
        self.waiting.remove(copies)
        self.waiting_bytes -= copies.size
        return True

    def next_batch(self, records_max: int, bytes_max: int) -> tuple[CopyBatch, int]:
        """Returns the first waiting copies that can be merged, and their size."""
        first = self.waiting[0]
        if len(self.waiting) == 1:
            return (first,), first.size
        batch = [first]
        size = first.size
        count = len(first.records)
        for copies in islice(self.waiting, 1, None):
            count += len(copies.records)
            is_full = count > records_max or size + copies.size > bytes_max
            if is_full or copies.has_dedup_ids != first.has_dedup_ids:
                break
            batch.append(copies)
            size += copies.size
        return tuple(batch), size

    def send(self, batch: CopyBatch, size: int) -> None:
        """Marks the result of `next_batch` as sent."""
        self.sent = batch
        del self.waiting[: len(batch)]
        self.waiting_bytes -= size

    def take_sent(self) -> CopyBatch:
        sent, self.sent = self.sent, ()
        return sent

    def unpack_waiting(self) -> list[PendingRecord]:
        waiting, self.waiting = self.waiting, []
        self.waiting_bytes = 0
        return [record for copies in waiting for record in copies.unpack(self)]
