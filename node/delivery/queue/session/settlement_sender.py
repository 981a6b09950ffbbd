"""Sends the settlements of one queue session, and tracks them until they are answered.

An acknowledgement travels over the session's link to the leader, where it can also renew credit.
So do the requeues and rejections of a shared session. Other settlements are forwarded as separate
calls (settlements.py), like those whose link fails or does not answer. Repeating one is harmless.

A `SettlementPlan` divides a request by partition, into *rounds* that are sent one after
another. A leader may *defer* an acknowledgement whose result nobody awaits, so that it shares a log
entry with later ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.base.background.timing import Timer
from node.delivery.queue.leader.settle_calls import AckTerms
from node.delivery.queue.session.credit import CreditAllocator
from node.delivery.queue.session.node_link import NodeLink
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlement_plan import SettlementPlan
from node.store.metadata.topics.model import Topic
from node.v1 import consume_pb2 as own

_FORWARD_TIMEOUT_S = 5.0  # Other results wait for a settlement, so it then fails.
_FLUSH_DELAY_S = 0.005


@dataclass(eq=False, repr=False, kw_only=True)
class SettlementSender:
    """Numbers the plans of a session consecutively.

    Invariant: each plan in `unanswered` is either in `_on_links`, or has a task that forwards
    it. `answered` is set whenever one is answered.
    """

    topic: Callable[[], Topic]  # It changes when partitions are added.
    node: SessionServices
    tasks: TaskGroup
    credit: CreditAllocator
    links: Mapping[int, NodeLink]  # by node id
    link_of: Callable[[int], NodeLink]  # takes a partition
    answered: asyncio.Event

    def __post_init__(self) -> None:
        self.unanswered: dict[int, SettlementPlan] = {}
        self._on_links: dict[int, SettlementPlan] = {}
        self._last_number = 0
        self._checked_number = 0  # the last number when `_repeat_late_acks` ran
        self._may_be_deferred = False  # A leader may be holding back an acknowledgement.
        self._flush_timer = Timer()
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True
        self._flush_timer.cancel()

    def send(
        self, plan: SettlementPlan, *, by_link: bool, may_defer: bool = False, delay_s: float = 0
    ) -> bool:
        """Sends a plan `by_link`, so that it can carry credit, or else forwards it after
        `delay_s`. Returns whether a delivery is known to follow at once.

        The caller must limit how many plans are unanswered.
        """
        if self._is_stopped:
            return False
        if self.node.draining.is_set():
            plan.interrupt()
        self._last_number += 1
        number = self._last_number
        self.unanswered[number] = plan
        if by_link and self._fits_links(plan):
            return self._send_over_links(number, plan, may_defer)
        self.tasks.start(self._forward(number, plan, delay_s), name="settle")
        return False

    def _send_over_links(self, number: int, plan: SettlementPlan, may_defer: bool) -> bool:
        self._on_links[number] = plan
        self.node.heartbeats.call_before_next(self._repeat_late_acks)
        has_delivery = False
        for partition, (only_round,) in plan.rounds.items():
            renews_credit = self.credit.renew(partition)
            # Credit that is neither renewed nor given up is needed at another partition.
            is_deferrable = may_defer and (renews_credit or self.credit.leaving > 0)
            self._may_be_deferred |= is_deferrable
            terms = AckTerms(renews_credit, is_deferrable)
            link = self.link_of(partition)
            if link.acknowledge(partition, number, only_round.request, terms, self.link_answered):
                has_delivery = True
        return has_delivery

    def _fits_links(self, plan: SettlementPlan) -> bool:
        """Returns whether each partition needs one request, and has a link that can carry it."""
        for partition, rounds in plan.rounds.items():
            if len(rounds) != 1 or partition not in self.credit.window.credits:
                return False
        return True

    async def _forward(self, number: int, plan: SettlementPlan, delay_s: float = 0) -> None:
        if delay_s:
            await asyncio.sleep(delay_s)
        deadline = self.node.router.write_deadline(_FORWARD_TIMEOUT_S)
        await self.node.settling.forward(self.topic(), plan, deadline)
        self._answer(number, plan)

    def flush_acks(self) -> None:
        """Asks the leaders to record the acknowledgements that they have deferred."""
        if self._may_be_deferred and self._on_links:
            for link in self.links.values():
                link.send(flush=own.FlushAcks())
        self._may_be_deferred = False

    def flush_acks_later(self) -> None:
        """Works like `flush_acks` for a caller that does not wait. The next publish gets a short
        time to take the acknowledgements along, which saves them an entry of their own."""
        if self._may_be_deferred and self._flush_timer.pending is None:
            self._flush_timer.start(_FLUSH_DELAY_S, self.flush_acks)

    def leader_lost(self, partition: int) -> None:
        """Repeats the acknowledgements that the partition's former leader has not answered."""
        self._repeat_acks(
            [number for number, plan in self._on_links.items() if partition in plan.rounds]
        )

    def _repeat_acks(self, numbers: list[int]) -> None:
        """Forwards acknowledgements that a link has not answered. Repeating one is harmless."""
        for number in numbers:
            plan = self._on_links.pop(number)
            self.tasks.start(self._forward(number, plan), name="settle")

    def _repeat_late_acks(self) -> None:
        """Repeats the acknowledgements that were unanswered at the node's previous heartbeat."""
        if self._on_links and not self._is_stopped:
            self._repeat_acks(
                [number for number in self._on_links if number <= self._checked_number]
            )
            self._checked_number = self._last_number
            self.node.heartbeats.call_before_next(self._repeat_late_acks)

    # --- answers ---------------------------------------------------------------------------------

    def link_answered(self, partition: int, number: int, outcomes: bytes) -> None:
        """Records one partition's outcomes of an acknowledgement, unless it has been repeated."""
        plan = self._on_links.get(number)
        if plan is not None and not self._is_stopped:
            plan.record(partition, outcomes)
            if not plan.rounds:  # All partitions have answered.
                self._answer(number, self._on_links.pop(number))

    def _answer(self, number: int, plan: SettlementPlan) -> None:
        del self.unanswered[number]
        if self._flush_timer.pending is not None and not self._on_links:
            self._flush_timer.cancel()
        plan.answered(plan)
        self.answered.set()

    async def next_answer(self) -> None:
        """Waits until a leader answers. It need not be the answer to a settlement."""
        self.flush_acks()
        self.answered.clear()
        await self.answered.wait()
