"""Applies the pause and the rate limit of a queue on the leader of one partition.

The gate tells each update how many records it may lease. Every delivery needs a lease, so this
covers retries too, and a record that is held back uses no attempt.

    open ──► asking ──► has tokens ──► open      consumers wait for a moment, with their credit
               └──────► closed ──► open          the next token is far away

A *closed* gate, like that of a paused queue, reports no supply, so consumers see an empty queue. An
open one reports supply without having tokens. That attracts credit, and only then does it ask for
them (rate_limits.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from node.base.background.keyed_tasks import KeyedTasks
from node.delivery.queue.leader.rate_limits import WAIT_MS_MAX, RateLimits, SharedBucket
from node.delivery.queue.token_bucket import burst_of
from node.store.metadata.topics.delivery_controls import UNTIL_RESUMED
from node.store.metadata.topics.subscription_settings import QueueSettings
from node.store.replica.local import LocalReplica
from node.v1.rate_limits_pb2 import TokenRequest

_TOKENS_VALID_S = 0.25  # Older ones could add up to a burst when several partitions recover.
_THROTTLING_S = 2.0


@dataclass(eq=False, repr=False)
class DeliveryGate:
    """Decides how many records a partition may lease. `wake` requests an update.

    Callers skip a gate unless it `is_active`, so that other queues pay nothing for it. They call
    `refresh` before they rely on its state, because time alone can open it.
    """

    local: LocalReplica
    subscription_id: str
    limits: RateLimits
    tasks: KeyedTasks
    wake: Callable[[], None]

    def __post_init__(self) -> None:
        self.is_active = False  # The queue is paused or has a limit.
        self.is_paused = False
        self.opens_at_ms = 0  # the wall time at which a closed gate opens by itself, or 0
        self._pause_end_ms = 0
        self._per_s = 0.0  # 0 without a limit
        self._ask_at_ms = 0  # the wall time before which no request would get a token, or 0
        self._tokens = 0
        self._tokens_expire_at = 0.0  # loop time
        self._throttling_until = 0.0  # loop time
        self._is_asking = False
        self._wanted = 0  # for the next request
        self._returned = 0  # for the next request
        self._now = asyncio.get_running_loop().time

    @property
    def is_closed(self) -> bool:
        return self.is_paused or (self._ask_at_ms > 0 and not self._tokens)

    @property
    def is_throttling(self) -> bool:
        """Whether the limit has recently made consumers wait."""
        return self._ask_at_ms > 0 or self._now() < self._throttling_until

    @property
    def supply_max(self) -> int:
        """How many records it is worth offering to consumers."""
        return 0 if self.is_closed else int(burst_of(self._per_s))

    def follow(self, settings: QueueSettings) -> None:
        """Takes the queue's settings, whenever they have changed."""
        per_s = 0.0 if settings.rate is None else settings.rate.per_second
        if per_s != self._per_s:
            self._per_s = per_s
            self._tokens = 0
            self._ask_at_ms = 0
            self._throttling_until = 0.0
            if per_s and not self.local.partition and self.local.store.leader_term:
                self._bucket()  # It fills from now on, even if the first consumer comes later.
        self._pause_end_ms = settings.pause_end_ms
        if self.is_active or per_s or settings.pause_end_ms:
            self.refresh()

    def refresh(self) -> None:
        """Follows the passing of time. A deposed leader has no clock, and stays as it is."""
        if not self.local.store.leader_term:
            return
        now_ms = self.local.store.stamp().wall_time_ms
        if self._ask_at_ms <= now_ms:
            self._ask_at_ms = 0
        if self._tokens_expire_at <= self._now():
            self._tokens = 0
        self.is_paused = now_ms < self._pause_end_ms
        self.is_active = self.is_paused or self._per_s > 0
        if not self.is_paused:
            self.opens_at_ms = self._ask_at_ms
        elif self._pause_end_ms == UNTIL_RESUMED:
            self.opens_at_ms = 0
        else:
            self.opens_at_ms = self._pause_end_ms

    # --- updates and Appends ---------------------------------------------------------------------

    def allowance(self) -> int | None:
        """Returns how many records may be leased now, or None if the gate is no longer active."""
        self.refresh()
        if not self.is_active:
            return None
        if self.is_paused:
            return 0
        if self.local.partition or self._ask_at_ms:
            return self._tokens
        return self._tokens + self._bucket().unclaimed()

    def spend(self, records: int) -> None:
        """Counts records that were leased within the latest `allowance`."""
        from_bucket = max(0, records - self._tokens)
        self._tokens -= records - from_bucket
        if from_bucket:
            self._bucket().tokens.take(from_bucket)

    def request(self, records: int) -> None:
        """Asks for tokens in the background, and requests an update after the response."""
        if records and not (self.is_closed or self._is_asking):
            self._wanted = records
            self.tasks.start(self, self._exchange)

    def return_unused(self) -> None:
        tokens, self._tokens = self._tokens, 0
        self.put_back(tokens)

    def end(self) -> None:
        self._wanted = 0

    # --- callers that deliver without an update --------------------------------------------------

    async def take(self, records: int) -> int:
        """Returns how many of these records the caller may deliver. It may wait briefly."""
        self.refresh()
        if not self.is_active:
            return records
        if self.is_paused or self._ask_at_ms:
            return 0
        granted = await self._ask(records, returned=0)
        return 0 if self.is_paused else granted

    def put_back(self, tokens: int) -> None:
        """Returns tokens to the bucket, so that other partitions can use them."""
        if tokens > 0 and self._per_s:
            self._returned += tokens
            self._ask_at_ms = 0
            self.tasks.start(self, self._exchange)

    # --- the bucket ------------------------------------------------------------------------------

    def _bucket(self) -> SharedBucket:
        return self.limits.bucket(self.local, self.subscription_id, self._per_s)

    async def _exchange(self) -> None:
        """Sends one request at a time, until no tokens are wanted or have to be returned."""
        while self._wanted or self._returned:
            wanted, self._wanted = self._wanted, 0
            returned, self._returned = self._returned, 0
            self._is_asking = wanted > 0
            granted = await self._ask(wanted, returned)
            self._is_asking = False
            if wanted:
                self._tokens += granted
                self._tokens_expire_at = self._now() + _TOKENS_VALID_S
                self.wake()

    async def _ask(self, wanted: int, returned: int) -> int:
        """Returns the granted tokens, and closes the gate if the next one is far away."""
        request = TokenRequest(
            subscription_id=self.subscription_id,
            partition=self.local.partition,
            wanted=wanted,
            returned=returned,
            deliveries_per_s=self._per_s,
        )
        response = await self.limits.ask(self.local.topic, request)
        if request.deliveries_per_s != self._per_s or not self.local.store.leader_term:
            return 0
        if wanted and response.wait_ms:
            self._throttling_until = self._now() + _THROTTLING_S
        if wanted and response.wait_ms > WAIT_MS_MAX:
            # It opens early, so that credit is in place and the request waits at the bucket.
            closed_ms = response.wait_ms - WAIT_MS_MAX // 2
            self._ask_at_ms = self.local.store.stamp().wall_time_ms + closed_ms
        self.refresh()
        return response.granted
