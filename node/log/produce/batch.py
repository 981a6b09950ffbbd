"""A batch of records on its way to one partition, and its conversion to an Append command.

    QUEUED ──► SENT ──► DONE       SENT: an attempt is in flight, proposed locally or forwarded
      ▲─────────┘                  to the leader's node

A batch goes back to QUEUED when it is certainly not stored, or when storing it again is harmless.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import NamedTuple

from cluster.buffers import VIEW_BYTES_MIN
from node.base.records.compression import COMPRESSED, as_sent, decompressed, is_sent_as_stored
from node.base.records.ingest import BatchRefused, Ingested, ingest, ingest_lone, ingest_steps
from node.base.records.timestamps import APPEND_TIMED, mark_batch
from node.base.rpc.produce_request import LargeProduce, OutgoingProduce
from node.base.work.steps import Steps
from node.partition import commands
from node.partition.commands import Append, ProducerSequence, TransactionRef
from node.partition.dedup import COMMAND_RECORDS_MAX
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.topic_settings import TopicSettings, settings_of
from node.store.replica import codec
from node.v1 import forward_pb2 as forward
from node.v1 import wire_pb2 as wire
from quorumq.v1 import errors_pb2 as pb


class State(IntEnum):
    QUEUED = auto()
    SENT = auto()
    DONE = auto()


_NEXT = {
    State.QUEUED: frozenset((State.SENT, State.DONE)),
    State.SENT: frozenset((State.QUEUED, State.DONE)),
    State.DONE: frozenset[State](),
}


class CheckState(Enum):
    RUNNING = auto()  # It has not yet yielded to the event loop.
    AWAITED = auto()  # The send queue has paused, and must be resumed at the end.
    DONE = auto()


class BatchParts(NamedTuple):
    """The parts of a batch that cannot be stored by one command."""

    index_ranges: Sequence[range]  # the positions of each part's records in the whole batch
    data: Sequence[bytes]


@dataclass(slots=True)
class PacedCheck:
    """A validation that may take several iterations of the event loop."""

    state: CheckState = CheckState.RUNNING
    obstacle: pb.Error | BatchParts | None = None  # None if the batch can be proposed as it is


@dataclass(slots=True, eq=False, kw_only=True)
class ProducedBatch:
    """Tracks one batch until it is answered. Its times are those of the event loop.

    `answer` is called at most once, with the response. `finished` is called exactly once, when the
    batch's memory is released. `transaction` and `commits` are as in Append.
    """

    topic: Topic
    partition: int
    group_id: int
    batch: bytes | memoryview
    size: int  # the length of `batch`, which is charged to the budgets
    answer: Callable[[wire.ProduceResponse], None]
    finished: Callable[[], None]
    begun_at: float
    answer_by: float = 0.0
    partition_epoch: int = 0  # of the slot map that chose the partition; 0 is not checked
    producer: ProducerSequence | None = None
    transaction: TransactionRef | None = None
    commits: bool = False
    expected_next_offset: int | None = None
    request_id: int = 0
    leader_term: int = 0  # A forwarded batch is valid only while this node leads in this term.
    is_paced: bool = False  # It waits until no other batch is in flight.
    result_count: int = 0  # its results in the response to a split request, or 0
    ingested: Ingested | None = None  # This is set if the sender has validated the batch.

    state: State = State.QUEUED
    paced_check: PacedCheck | None = None  # set until the leader has used its result
    append: Append | None = None  # The check builds this command.
    attempt: int = 0  # Replies to earlier attempts are ignored.
    in_doubt: bool = False  # An earlier attempt may have stored the batch.
    _is_repeatable: bool | None = None  # None until it is needed

    def enter(self, state: State) -> None:
        assert state in _NEXT[self.state], f"a batch goes from {self.state} to {state}"
        self.state = state

    def check_at_once(self) -> bool:
        """Sets `append` without the cost of `check`, if the batch is already validated or has one
        plain record. Returns False if `check` is needed, as it is for any dedup id."""
        settings = settings_of(self.topic)
        ingested = self.ingested or ingest_lone(self.batch, settings.limits)
        if ingested is None:
            return False
        whole, dedup_ids = ingested
        if dedup_ids:
            return False
        self._set_append(whole, settings)
        return True

    def check(self) -> Steps[list[range]]:
        """Validates the batch and sets `append`. If one command cannot store the batch, returns the
        record positions of each part instead. Raises BatchRefused."""
        if self.ingested is not None:
            whole, ids = self.ingested
        else:
            whole, ids = yield from ingest_steps(
                self.batch, settings_of(self.topic).limits, has_producer=self.producer is not None
            )
            self._check_ids(whole, ids)
        count = whole.record_count
        if self.transaction is not None:
            if any(ids):  # The id of an aborted record would suppress its retry.
                text = "records in a transaction cannot have a dedup_id"
                raise BatchRefused(commands.Reason.BAD_REQUEST, text)
        elif count > 1 and any(ids):
            step = COMMAND_RECORDS_MAX
            if count > step:
                return [range(first, min(first + step, count)) for first in range(0, count, step)]
            whole.dedup_ids = tuple(ids)
            if whole.features & COMPRESSED:  # Readers cut the skipped records out.
                whole.batch = decompressed(bytes(whole.batch))
                whole.features &= ~COMPRESSED
        elif ids:
            whole.dedup_id = ids[0]
        self._set_append(whole, settings_of(self.topic))
        return []

    def _set_append(self, whole: Append, settings: TopicSettings) -> None:
        if self.transaction is not None:
            whole.transaction = self.transaction
            whole.commits = self.commits
        if settings.uses_append_time:
            mark_batch(whole, APPEND_TIMED)
        whole.producer = self.producer
        whole.expected_next_offset = self.expected_next_offset
        self.append = whole

    def is_repeatable(self) -> bool:
        """Returns whether the partition would recognize a repeat of the batch as a duplicate."""
        if self.producer is not None:
            return True
        if self.append is not None:
            return all(self.append.dedup_ids or (self.append.dedup_id,))
        if self._is_repeatable is None:
            # This runs for every batch in flight when a leader is lost, so it divides nothing.
            try:
                limits = settings_of(self.topic).limits
                whole, dedup_ids = self.ingested or ingest(self.batch, limits, has_producer=False)
                self._check_ids(whole, dedup_ids)
                self._is_repeatable = bool(dedup_ids) and all(dedup_ids)
            except BatchRefused:
                self._is_repeatable = True  # A repeat would be refused too.
        return self._is_repeatable

    def _check_ids(self, whole: Append, dedup_ids: Sequence[bytes]) -> None:
        if whole.record_count > 1 and any(dedup_ids) and self.expected_next_offset is not None:
            raise BatchRefused(
                commands.Reason.BAD_REQUEST, "expected_next_offset with several dedup ids"
            )

    def _as_forwarded(self) -> bytes | memoryview:
        """Returns the batch in an encoding that a client could send, as the leader expects it."""
        if self.ingested is None or is_sent_as_stored(self.ingested[0].features, accepts_zstd=True):
            return self.batch
        return as_sent(bytes(self.batch), accepts_zstd=True)

    def request(self, leader_term: int) -> OutgoingProduce:
        """Returns the request that forwards the batch to its leader, which accepts it only if it
        leads in that term."""
        forwarded = forward.ForwardedProduce(leader_term=leader_term)
        request = forwarded.produce  # It is filled in place, since a constructor would copy it.
        request.topic = self.topic.name
        request.topic_id = self.topic.topic_id
        request.partition = self.partition
        if self.expected_next_offset is not None:
            request.expected_next_offset = self.expected_next_offset
        if self.partition_epoch:
            request.partition_epoch = self.partition_epoch
        if self.producer is not None:
            producer = request.producer
            producer.producer_id = self.producer.producer_id
            producer.epoch = self.producer.epoch
            producer.base_sequence = self.producer.base_sequence
            producer.sequence_rules = self.producer.rules
            if self.transaction is not None:
                producer.transaction = codec.encode_transaction(self.transaction)
                producer.commits_transaction = self.commits
        batch = self._as_forwarded()
        if len(batch) >= VIEW_BYTES_MIN:
            return LargeProduce(request, batch, leader_term)
        request.batch = bytes(batch)
        return forwarded
