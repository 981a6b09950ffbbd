"""Keeps the batches of one connection in order, and decides what a sequence gap means.

OUT_OF_ORDER_SEQUENCE_NUMBER makes a client start a new epoch and send its batches again, which
stores those with an unknown outcome twice. A gap is therefore reported only if it is not explained
by an earlier batch that the client will retry, or that is still on its way through another node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from node.api.topics.log_writing import SelfFencedSequence
from node.base.rpc.errors import RequestRefused, reason_of
from node.protocols.kafka.errors import KafkaCode
from node.v1 import wire_pb2 as wire

PartitionKey = tuple[str, int]
Resend = Callable[[SelfFencedSequence], Awaitable[wire.ProduceResponse]]

# A batch waits this long for a predecessor that the client sent to another node.
GAP_WAIT_S = 1.0
# After this long, the client is assumed to have dropped a batch that it could have retried.
RETRY_WAIT_S = 30.0
_FIRST_PAUSE_S = 0.02
_FAILURES_MAX = 1_024
# Clients send a batch again after these errors.
_RETRIED = frozenset(
    {
        KafkaCode.CORRUPT_MESSAGE,
        KafkaCode.UNKNOWN_TOPIC_OR_PARTITION,
        KafkaCode.NOT_LEADER_OR_FOLLOWER,
        KafkaCode.REQUEST_TIMED_OUT,
        KafkaCode.KAFKA_STORAGE_ERROR,
    }
)


class _FailedBatch(NamedTuple):
    sequence: SelfFencedSequence | None  # A damaged batch does not reveal it.
    is_retried: bool
    at: float


class ProduceOrder:
    """Orders the Produce requests of one connection, and remembers a failed batch per partition.

    A request holds the lock `queueing` until all its batches are queued for their partitions.
    """

    def __init__(self) -> None:
        self.queueing = asyncio.Lock()
        self._last: asyncio.Future[None] | None = None
        self._failures: dict[PartitionKey, _FailedBatch] = {}

    def next_turn(self) -> tuple[asyncio.Future[None] | None, asyncio.Future[None]]:
        """Returns the future that the previous request completes when it ends, and a new future
        that the caller must complete in the same way."""
        previous = self._last
        self._last = asyncio.get_running_loop().create_future()
        return previous, self._last

    def record(
        self, key: PartitionKey, sequence: SelfFencedSequence | None, code: KafkaCode
    ) -> None:
        """Notes a batch's outcome. It must be called in the order of the requests."""
        if code is KafkaCode.NONE:
            self._failures.pop(key, None)
        elif sequence is not None or code is KafkaCode.CORRUPT_MESSAGE:
            if self._earlier_failure(key, sequence) is not None:
                return
            if len(self._failures) >= _FAILURES_MAX:
                del self._failures[next(iter(self._failures))]
            now = asyncio.get_running_loop().time()
            self._failures[key] = _FailedBatch(sequence, code in _RETRIED, now)

    async def close_gap(
        self,
        key: PartitionKey,
        sequence: SelfFencedSequence,
        response: wire.ProduceResponse,
        resend: Resend,
        received_at: float,
    ) -> wire.ProduceResponse:
        """Returns the final response for a batch that met a gap. Raises RequestRefused."""
        failure = self._earlier_failure(key, sequence)
        if failure is not None:
            response = await resend(sequence)
            if is_gap(response) and failure.is_retried:
                raise RequestRefused("OUTCOME_UNKNOWN", "an earlier batch must be retried first")
            return response
        loop = asyncio.get_running_loop()
        pause_s = _FIRST_PAUSE_S
        while True:  # The missing batch may be on its way through another node.
            response = await resend(sequence)
            left_s = received_at + GAP_WAIT_S - loop.time()
            if not is_gap(response) or left_s <= 0:
                break
            await asyncio.sleep(min(pause_s, left_s + _FIRST_PAUSE_S))
            pause_s *= 2
        if is_gap(response) and response.error.expected_sequence == 0:
            # The producer has expired here, or the topic was created again.
            response = await resend(sequence._replace(resumes=True))
        return response

    def _earlier_failure(
        self, key: PartitionKey, sequence: SelfFencedSequence | None
    ) -> _FailedBatch | None:
        """Returns the partition's recent failure if that batch may precede `sequence`."""
        failure = self._failures.get(key)
        if failure is None or asyncio.get_running_loop().time() - failure.at > RETRY_WAIT_S:
            return None
        failed = failure.sequence
        if failed is None or sequence is None:
            return failure
        # Sequences wrap at 2^31, so "later" means ahead by less than half of that range.
        distance = (sequence.base_sequence - failed.base_sequence) % 2**31
        is_same_epoch = (failed.token, failed.epoch) == (sequence.token, sequence.epoch)
        return failure if is_same_epoch and 0 < distance < 2**30 else None


def is_gap(response: wire.ProduceResponse) -> bool:
    return response.HasField("error") and reason_of(response.error) == "SEQUENCE_GAP"
