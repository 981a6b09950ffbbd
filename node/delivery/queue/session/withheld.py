"""Keeps the deliveries of a paused queue from the consumers of a session.

Such a delivery has one of two causes. Either it was leased before the pause, and must go back. Or
its leader has learned of the resume a moment before this node. Then it must not go back, because
the next delivery would overtake it. The link therefore first waits briefly for a resume.
"""

from __future__ import annotations

import asyncio
from math import inf

from node.base.background.timing import poll_until
from node.base.rpc.call import Deadline
from node.delivery.queue.leader.settle_calls import release_request
from node.delivery.queue.pauses import QueuePauses
from node.delivery.queue.session.settlement_plan import SettlementPlan
from node.delivery.queue.session.settlement_sender import SettlementSender
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire

_RESUME_S = 0.4  # well below the shortest lease
_POLL_S = 0.01
_SERIES_S = 0.05  # A delivery that follows a returned one so soon has waited behind it.
_REPEAT_DELAY_S = 0.25


class WithheldDeliveries:
    """Belongs to one session, whose `settlements` carry the releases."""

    def __init__(
        self, pauses: QueuePauses, subscription_id: str, settlements: SettlementSender
    ) -> None:
        self._pauses = pauses
        self._subscription_id = subscription_id
        self._settlements = settlements
        self._now = asyncio.get_running_loop().time
        self._admitted_at = -inf
        self._returned_at = -inf

    def is_paused(self) -> bool:
        return self._pauses.is_paused(self._subscription_id)

    def is_next_held_back(self) -> bool:
        """Returns whether the queue is paused, or its limit has no delivery due since the last."""
        settings = self._pauses.settings_of(self._subscription_id)
        rate = None if settings is None else settings.rate
        is_early = rate is not None and self._now() < self._admitted_at + 1 / rate.per_second
        return is_early or self.is_paused()

    def admit(self) -> bool:
        """Returns whether a delivery may be passed on."""
        if self.is_paused():
            return False
        self._admitted_at = self._now()
        return True

    async def is_resumed_soon(self) -> bool:
        if self._now() > self._returned_at + _SERIES_S:
            await poll_until(lambda: not self.is_paused(), _POLL_S, Deadline(_RESUME_S))
        return not self.is_paused()

    def give_back(self, delivery: wire.Delivery) -> None:
        """Releases a lease without counting its records as delivered."""
        self._returned_at = self._now()
        request = release_request([delivery.lease_id], is_undelivered=True)
        request.subscription_id = self._subscription_id
        self._send(delivery.partition, request, delay_s=0)

    def _send(self, partition: int, request: own.SettleRequest, delay_s: float) -> None:
        def answered(plan: SettlementPlan) -> None:
            refused = plan.error
            if refused is not None and (refused.error.retriable or not refused.error.outcome_known):
                self._send(partition, request, _REPEAT_DELAY_S)

        plan = SettlementPlan.of_request(partition, request, answered)
        self._settlements.send(plan, by_link=False, delay_s=delay_s)
