"""Shares the rate limit of a queue among its partitions.

Equal shares would not do: with all the backlog in one of eight partitions, the queue would deliver
an eighth of its limit. The leader of partition 0 therefore keeps the only token bucket. A partition
asks it for tokens when it has both records and a consumer with credit, and returns at once those
that it cannot use (gate.py). No partition can save tokens up, and none are wasted on an idle one.

A request waits briefly if the bucket is empty. If the next token is further away, the response says
when to ask again.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from math import ceil

from node.base.background.timing import Timer
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.settings_in_force import SettingsOf
from node.delivery.queue.token_bucket import INHERITED_TOKENS, TokenBucket
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1.rate_limits_pb2 import TokenRequest, TokenResponse

WAIT_MS_MAX = 200  # of a request at the bucket
_RETRY_MS = 2 * WAIT_MS_MAX  # after an error, or while two nodes disagree about the limit
_ASK_TIMEOUT_S = 1.0
_BATCH_S = 0.02  # A large request waits for the tokens of this time, to share a Raft entry.
_TIMER_S_MIN = 0.001


@dataclass(slots=True, eq=False)
class _Request:
    partition: int
    wanted: int
    granted: asyncio.Future[int]


class SharedBucket:
    """Serves waiting requests in turn, beginning with the partition that was served longest ago."""

    def __init__(self, tokens: TokenBucket, term: int) -> None:
        self.tokens = tokens
        self.term = term  # in which this node leads partition 0
        self._requests: list[_Request] = []
        self._grants = 0
        self._served_at: dict[int, int] = {}  # the count of grants, by partition
        self._timer = Timer()

    def unclaimed(self) -> int:
        """Returns how many tokens partition 0 may take without overtaking a request."""
        return 0 if self._requests else self.tokens.available()

    def put_back(self, tokens: int) -> None:
        self.tokens.put_back(tokens)
        self._serve()

    async def take(self, partition: int, wanted: int) -> int:
        """Returns up to `wanted` tokens, or none if it has not got its turn within WAIT_MS_MAX."""
        if self.tokens.wait_s() * 1000 > WAIT_MS_MAX:
            return 0
        request = _Request(partition, wanted, asyncio.get_running_loop().create_future())
        self._requests.append(request)
        self._serve()
        try:
            if not request.granted.done():
                await asyncio.wait([request.granted], timeout=WAIT_MS_MAX / 1000)
        finally:
            if not request.granted.done():
                self._requests.remove(request)
        return request.granted.result() if request.granted.done() else 0

    def _serve(self) -> None:
        self._timer.cancel()
        batch = max(1, int(self.tokens.tokens_per_s * _BATCH_S))
        while self._requests:
            request = min(self._requests, key=lambda one: self._served_at.get(one.partition, 0))
            available = self.tokens.available()
            even_share = available // len(self._requests)
            granted = min(request.wanted, max(batch, even_share))
            if granted > available:
                self._timer.start(max(_TIMER_S_MIN, self.tokens.wait_s(granted)), self._serve)
                return
            self.tokens.take(granted)
            self._grants += 1
            self._served_at[request.partition] = self._grants
            self._requests.remove(request)
            request.granted.set_result(granted)


class RateLimits:
    """Keeps the buckets of the queues whose partition 0 this node leads, and asks for the tokens of
    others. A bucket outlasts the queue's leader, which ends whenever its partition is parked."""

    def __init__(self, router: PartitionRouter, settings_of: SettingsOf) -> None:
        self._router = router
        self._settings_of = settings_of
        self._buckets: dict[str, SharedBucket] = {}  # by subscription id
        self._alterations = router.catalog.alterations
        self._grant = router.offer("queue.tokens", self._grant_here, relays=True)
        router.watch_catalog(self._forget_unlimited)

    def bucket(self, local: LocalReplica, subscription_id: str, per_s: float) -> SharedBucket:
        """Returns the bucket of a queue. `local` is its partition 0, which this node leads."""
        term = local.store.leader_term
        bucket = self._buckets.get(subscription_id)
        if bucket is None or bucket.term != term:
            tokens = INHERITED_TOKENS if _was_consumed(local, subscription_id) else 1
            bucket = SharedBucket(TokenBucket(per_s, tokens), term)
            self._buckets[subscription_id] = bucket
        elif bucket.tokens.tokens_per_s != per_s:
            bucket.tokens.set_rate(per_s)
        return bucket

    async def ask(self, topic_number: int, request: TokenRequest) -> TokenResponse:
        """Sends a request to the bucket. It grants nothing while partition 0 has no leader."""
        if (topic := self._router.catalog.topic(topic_number)) is None:
            return TokenResponse(wait_ms=_RETRY_MS)
        deadline = Deadline(_ASK_TIMEOUT_S)
        try:
            return await self._router.ask(topic.group_ids[0], self._grant, request, deadline)
        except RequestRefused:
            # The router has waited for a leader until the deadline, or else failed at once.
            return TokenResponse(wait_ms=_RETRY_MS if deadline.left_s() else 0)

    async def _grant_here(self, local: LocalReplica, request: TokenRequest) -> TokenResponse:
        settings = self._settings_of(request.subscription_id)
        if settings is None or settings.rate is None:
            return TokenResponse(wait_ms=_RETRY_MS)
        per_s = settings.rate.per_second
        bucket = self.bucket(local, request.subscription_id, per_s)
        bucket.put_back(request.returned)
        granted = await bucket.take(request.partition, request.wanted) if request.wanted else 0
        wait_ms = ceil(bucket.tokens.wait_s() * 1000)
        if request.deliveries_per_s != per_s:
            wait_ms = min(wait_ms, _RETRY_MS)
        return TokenResponse(granted=granted, wait_ms=wait_ms)

    def _forget_unlimited(self) -> None:
        if not self._buckets or self._alterations == self._router.catalog.alterations:
            return
        self._alterations = self._router.catalog.alterations
        for subscription_id in list(self._buckets):
            settings = self._settings_of(subscription_id)
            if settings is None or settings.rate is None:
                del self._buckets[subscription_id]


def _was_consumed(local: LocalReplica, subscription_id: str) -> bool:
    """Returns False for a new queue, whose first delivery need not wait."""
    queue = local.store.machine.queues.get(subscription_id)
    return queue is not None and (queue.next_session > 1 or queue.delivered_records > 0)
