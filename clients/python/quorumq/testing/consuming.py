"""How consumers of the broker in memory get records, and say how far they are."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

from quorumq import methods
from quorumq.testing.catalog import Answer
from quorumq.testing.in_process import InProcessCall
from quorumq.testing.receipts import add_receipts, without_receipts
from quorumq.testing.refusing import check_numbers, refuse_selector
from quorumq.testing.subscription import MemorySession
from quorumq.testing.subscriptions import MemorySubscriptions
from quorumq.testing.tables import BrokerRefusal, MemoryClock
from quorumq.v1 import messaging_pb2 as pb

PULL_LEASE_MS = 30_000


class MemoryConsuming:
    def __init__(self, clock: MemoryClock, subscriptions: MemorySubscriptions) -> None:
        self._clock = clock
        self._subscriptions = subscriptions
        self.answers = [
            Answer(methods.CONSUME, self._consume),
            Answer(methods.PULL, self._pull),
            Answer(methods.ACK, self._ack),
            Answer(methods.COMMIT, self._commit),
            Answer(methods.GET_POSITIONS, self._get_positions),
        ]

    async def _consume(self, requests: AsyncIterator[Any], call: InProcessCall) -> None:
        opening = (await anext(requests)).open
        subscription = self._subscriptions.find(opening)
        await subscription.consume(opening, requests, call)

    async def _pull(self, request: Any, _call: object) -> pb.PullResponse:
        """A repeat finds what the first try was given."""
        check_numbers(request)
        refuse_selector(request.selector)
        is_expired = request.HasField("lease_ms") and not request.lease_ms
        if request.key_runs or request.restart_leases or is_expired:
            message = "the broker in memory serves no key_runs, restart_leases or lease_ms of 0"
            raise BrokerRefusal("FEATURE_NOT_ENABLED", message)
        queue = self._subscriptions.queue(request)
        session_id = request.session_id or f"pull-{self._clock.new_id()}"
        lease_ms = request.lease_ms or queue.info.config.lease_ms or PULL_LEASE_MS
        session = MemorySession(f"{session_id}/{request.request_id}", lease_ms, timeout_s=0.0)
        found = [queue.delivery(held.lease_id) for held in queue.leases(session.session_id)]
        deadline = self._clock.now() + request.wait_ms / 1000
        while not found:
            now = self._clock.now()
            queue.expire()
            if delivery := queue.lease(session, request.max_records or 1, request.partitions):
                found = [delivery]
            elif now >= deadline:
                break
            else:
                await self._clock.wait(min(deadline, queue.next_change_at(now)))
        for delivery in found:
            add_receipts(delivery, queue.info)
        return pb.PullResponse(session_id=session_id, deliveries=found)

    async def _ack(self, request: pb.AckRequest, _call: object) -> pb.AckResponse:
        named = without_receipts(request)
        queue = self._subscriptions.queue(named)
        return pb.AckResponse(results=queue.settle(named.settlements))

    async def _commit(self, request: pb.CommitRequest, _call: object) -> pb.CommitResponse:
        stream = self._subscriptions.stream(request)
        return pb.CommitResponse(results=[stream.commit(one) for one in request.positions])

    async def _get_positions(
        self, request: pb.GetPositionsRequest, _call: object
    ) -> pb.GetPositionsResponse:
        stream = self._subscriptions.stream(request)
        partitions = sorted(request.partitions) or range(len(stream.partitions))
        return pb.GetPositionsResponse(positions=[stream.position(at) for at in partitions])
