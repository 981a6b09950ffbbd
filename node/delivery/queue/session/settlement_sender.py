"""Sends the settlements of one consumer session, and tracks them until they are answered.

An acknowledgement travels over the session's link to the leader, where it can also renew credit.
Other settlements are forwarded as separate calls (settlements.py). So is an acknowledgement whose
link fails or does not answer, since repeating one is harmless.

A `SettlementPlan` divides a Settle request by partition, into *rounds* that are sent one after
another. A leader may *defer* an acknowledgement whose result nobody awaits, so that it shares a log
entry with later ones.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from cluster.tasks import TaskGroup
from node.base.rpc.call import Deadline
from node.delivery.consumer_stream import ConsumerStream
from node.delivery.queue.leader.settle_calls import AckTerms
from node.delivery.queue.session.credit import CreditAllocator
from node.delivery.queue.session.node_link import NodeLink
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlement_plan import (
    SettlementPlan,
    plan_settlements,
    plan_single_ack,
)
from node.delivery.queue.session.window import CreditWindow
from node.store.metadata.topics.model import Topic
from node.v1 import consume_pb2 as own
from quorumq.v1 import messaging_pb2 as pb

SETTLES_MAX = 1_000  # A consumer with this many unanswered Settle messages is not read further.

_FORWARD_TIMEOUT_S = 5.0  # Other results wait for a settlement, so it then fails.
_REPEAT_DELAY_S = 0.25
# `settle_directly` has no Settle request, so one of these takes its place in `unanswered`.
_DIRECT = pb.Settle()
_DIRECT_DEFERRABLE = pb.Settle(may_defer=True)


@dataclass(eq=False, repr=False, kw_only=True)
class SettlementSender:
    """Numbers the Settle requests of a session consecutively.

    Invariant: each request in `unanswered` is either in `_on_links`, or has a task that forwards
    it. `answered` is set whenever one is answered.
    """

    topic: Topic  # The session replaces it when partitions are added.
    subscription_id: str
    node: SessionServices
    stream: ConsumerStream
    tasks: TaskGroup
    window: CreditWindow
    credit: CreditAllocator
    links: Mapping[int, NodeLink]  # by node id
    link_of: Callable[[int], NodeLink]  # takes a partition
    answered: asyncio.Event

    def __post_init__(self) -> None:
        self.unanswered: dict[int, pb.Settle] = {}
        self._on_links: dict[int, SettlementPlan] = {}
        self._last_number = 0
        self._checked_number = 0  # the last number when `_repeat_late_acks` ran
        self._may_be_deferred = False  # A leader may be holding back an acknowledgement.
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True

    # --- accepting settlements -------------------------------------------------------------------

    async def settle(self, settle: pb.Settle) -> None:
        """Returns when the request has been sent. Raises RequestRefused if it is malformed."""
        while len(self.unanswered) >= SETTLES_MAX or self._must_wait(settle):
            await self._next_answer()
        plan = plan_settlements(
            self.node.router, self.topic, self.subscription_id, settle.settlements
        )
        is_ack = all(settlement.HasField("ack") for settlement in settle.settlements)
        self._note_settle(is_ack)
        self._send(settle, plan, is_ack=is_ack)

    def try_single_ack(self, settle: pb.Settle) -> bool:
        """Sends the acknowledgement of one record by a faster path. Returns False if the request
        is of another kind, or has to wait."""
        if len(self.unanswered) >= SETTLES_MAX:
            return False
        plan = plan_single_ack(self.topic, self.subscription_id, settle, self.stream.answers.add)
        if plan is None:
            return False
        self._note_settle(is_ack=True)
        self._send(settle, plan, is_ack=True)
        return True

    def settle_directly(
        self,
        partition: int,
        request: own.SettleRequest,
        answered: Callable[[SettlementPlan], None],
        *,
        is_repeat: bool = False,
        may_defer: bool = False,
    ) -> None:
        """Sends settlements that this node has built for a shared session. They must name their
        ranges, and the caller must limit how many are unanswered."""
        if not self._is_stopped:
            request.subscription_id = self.subscription_id
            plan = SettlementPlan.of_request(partition, request, answered)
            is_ack = not (is_repeat or request.returned or request.given_up)
            settle = _DIRECT_DEFERRABLE if may_defer else _DIRECT
            self._send(settle, plan, is_ack=is_ack, delay_s=_REPEAT_DELAY_S if is_repeat else 0)

    def _must_wait(self, settle: pb.Settle) -> bool:
        """Returns whether earlier settlements must be answered first. One without ranges covers
        what they leave of its lease, and forwarded requests may overtake each other."""
        whole_leases = {
            _lease(settlement) for settlement in settle.settlements if _is_whole_lease(settlement)
        }
        earlier = (
            settlement for sent in self.unanswered.values() for settlement in sent.settlements
        )
        return bool(whole_leases) and any(
            _lease(settlement) in whole_leases for settlement in earlier
        )

    def _note_settle(self, is_ack: bool) -> None:
        """Tells the stream whether answers may wait for the consumer's next delivery."""
        if is_ack and self.window.records == 1 and self.stream.attaches_settled:
            self.stream.answers.acknowledged(has_unanswered=bool(self.unanswered))
        else:
            self.stream.answers.interrupt()

    # --- sending ---------------------------------------------------------------------------------

    def _send(
        self, settle: pb.Settle, plan: SettlementPlan, *, is_ack: bool, delay_s: float = 0
    ) -> None:
        """Sends acknowledgements over the links, where they can carry credit, and forwards other
        settlements."""
        if self.node.draining.is_set():
            plan.interrupt()
        self._last_number += 1
        number = self._last_number
        self.unanswered[number] = settle
        if not (is_ack and self._fits_links(plan)):
            self.tasks.start(self._forward(number, plan, delay_s), name="settle")
            return
        self._on_links[number] = plan
        self.node.heartbeats.due[self._repeat_late_acks] = None  # runs at the next heartbeat
        for partition, (only_round,) in plan.rounds.items():
            renews_credit = self.credit.renew(partition)
            # Credit that is neither renewed nor given up is needed at another partition.
            may_defer = settle.may_defer and (renews_credit or self.credit.leaving > 0)
            self._may_be_deferred |= may_defer
            terms = AckTerms(renews_credit, may_defer)
            link = self.link_of(partition)
            if link.acknowledge(partition, number, only_round.request, terms, self.link_answered):
                self.stream.answers.expect_delivery()

    def _fits_links(self, plan: SettlementPlan) -> bool:
        """Returns whether each partition needs one request, and has a link that can carry it."""
        for partition, rounds in plan.rounds.items():
            credit = self.window.credits.get(partition)
            if len(rounds) != 1 or credit is None or not credit.state.is_pooled:
                return False
        return True

    async def _forward(self, number: int, plan: SettlementPlan, delay_s: float = 0) -> None:
        if delay_s:
            await asyncio.sleep(delay_s)
        await self.node.settling.forward(self.topic, plan, Deadline(_FORWARD_TIMEOUT_S))
        self._answer(number, plan)

    def flush_acks(self) -> None:
        """Asks the leaders to record the acknowledgements that they have deferred."""
        if self._may_be_deferred and self._on_links:
            for link in self.links.values():
                link.send(flush=own.FlushAcks())
        self._may_be_deferred = False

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
            self.node.heartbeats.due[self._repeat_late_acks] = None

    # --- answers ---------------------------------------------------------------------------------

    def link_answered(self, partition: int, number: int, outcomes: bytes) -> None:
        """Records one partition's outcomes of an acknowledgement, unless it has been repeated."""
        plan = self._on_links.get(number)
        if plan is not None and not self._is_stopped:
            plan.record(partition, outcomes)
            if not plan.rounds:  # All partitions have answered.
                self._answer(number, self._on_links.pop(number))

    def _answer(self, number: int, plan: SettlementPlan) -> None:
        settle_id = self.unanswered.pop(number).settle_id
        if plan.answered is not None:
            plan.answered(plan)
        else:
            self.stream.answers.add(pb.Settled(settle_id=settle_id, results=plan.results))
        self.answered.set()

    async def until_all_answered(self) -> None:
        while self.unanswered:
            await self._next_answer()

    async def _next_answer(self) -> None:
        self.flush_acks()
        self.answered.clear()
        await self.answered.wait()


def _is_whole_lease(settlement: pb.Settlement) -> bool:
    return not (settlement.ranges or settlement.receipts or settlement.HasField("extend"))


def _lease(settlement: pb.Settlement) -> tuple[int, int]:
    return settlement.partition, settlement.lease_id
