"""Builds the responses to the produced batches of one partition, and counts what was stored."""

from __future__ import annotations

from cluster.api import Leadership
from node.base.counters import NodeCounters
from node.base.rpc.errors import RequestRefused, of_reply, reason_of
from node.log.produce.batch import ProducedBatch
from node.log.produce.overflow import overflow_of
from node.log.produce.split_answer import combined_answer
from node.partition.commands import Append, Appended, AppendedInPart
from node.store.metadata.partition_router import PartitionRouter
from node.v1 import wire_pb2 as wire
from quorumq.v1 import errors_pb2 as pb

# These refusals prove that no earlier attempt has stored the batch either.
_PROVES_NOT_STORED = frozenset(
    {"SEQUENCE_GAP", "EXPECTED_OFFSET", "DEDUP_FULL", "QUOTA", "STALE_PARTITIONS"}
)


class BatchResponses:
    """The response builder of one send queue.

    Every response names the leader, even a failure, so that the client does not return to a dead
    one. That description is cached until the leader or the term changes.
    """

    def __init__(self, router: PartitionRouter, counters: NodeCounters) -> None:
        self._router = router
        self._counters = counters
        self._described: Leadership | None = None
        self._description: pb.Leader | None = None  # of `_described`

    def stored(
        self,
        batch: ProducedBatch,
        reply: Appended | AppendedInPart,
        leadership: Leadership,
        now: float,
    ) -> wire.ProduceResponse:
        """Returns the response to a batch that the state machine has accepted."""
        append = batch.append
        assert append is not None
        counters = self._counters
        counters.produce_requests += 1
        counters.produce_seconds.observe(now - batch.begun_at)
        if append.dedup_id or append.dedup_ids or isinstance(reply, AppendedInPart):
            response, new_records = self._answer_by_part(batch, append, reply, leadership)
        else:
            response = self._success(batch, reply, leadership)
            new_records = 0 if reply.duplicate else append.record_count
            counters.producer_duplicates += reply.duplicate
        counters.produce_records += new_records
        counters.produce_bytes += len(append.batch) * new_records // append.record_count
        return response

    def _answer_by_part(
        self,
        batch: ProducedBatch,
        append: Append,
        reply: Appended | AppendedInPart,
        leadership: Leadership,
    ) -> tuple[wire.ProduceResponse, int]:
        """Returns the answer to a batch with dedup ids, and how many of its records are new."""
        counters = self._counters
        parts = reply.parts if isinstance(reply, AppendedInPart) else [(append.record_count, reply)]
        ids = append.dedup_ids or (append.dedup_id,)
        index_ranges = []
        responses = []
        first = 0
        stored = 0
        for count, answer in parts:
            if isinstance(answer, Appended):
                responses.append(self._success(batch, answer, leadership))
                if not answer.duplicate:
                    stored += count
                elif hits := sum(map(bool, ids[first : first + count])):
                    counters.dedup_id_hits += hits
                else:
                    counters.producer_duplicates += 1
            else:
                responses.append(self.refusal(batch, of_reply(answer).error))
            index_ranges.append(range(first, first + count))
            first += count
        return combined_answer(index_ranges, responses, batch.request_id), stored

    def _success(
        self, batch: ProducedBatch, appended: Appended, leadership: Leadership
    ) -> wire.ProduceResponse:
        return wire.ProduceResponse(
            request_id=batch.request_id,
            partition=batch.partition,
            base_offset=appended.base_offset,
            record_count=appended.record_count,
            append_time_ms=appended.append_time_ms,
            duplicate=appended.duplicate,
            leader=self._leader(leadership),
        )

    def refusal(self, batch: ProducedBatch, error: pb.Error) -> wire.ProduceResponse:
        """Reports the error, or OUTCOME_UNKNOWN if an earlier attempt may have stored the batch."""
        # A queue that is full now may still accept an earlier attempt that arrives late.
        if batch.in_doubt and (reason_of(error) not in _PROVES_NOT_STORED or overflow_of(error)):
            retriable = batch.is_repeatable()
            error = RequestRefused("OUTCOME_UNKNOWN", error.message, retriable=retriable).error
        return self.failure(batch, error)

    def failure(self, batch: ProducedBatch, error: pb.Error) -> wire.ProduceResponse:
        """Reports the error as it is."""
        return wire.ProduceResponse(
            request_id=batch.request_id,
            partition=batch.partition,
            error=error,
            leader=self._leader(self._router.leadership(batch.group_id)),
        )

    def _leader(self, leadership: Leadership | None) -> pb.Leader | None:
        if leadership != self._described:
            self._described = leadership
            self._description = self._router.describe_leader(leadership)
        return self._description
