"""Connects a queue session to the leaders of its partitions. Runs on the serving node.

    owner ◄──► QueueSession ──credit, acks───► LeaderLink of each node that leads partitions
                    │     ▲
                    │     └── deliveries, states
                    └── other settlements: separate calls to the leader (settlement_sender.py)

The owner serves either one Consume stream (consume_session.py), or the consumers of protocol
adapters on this node (push/shared_session.py).

A partition without a link waits for a leader, and attaches there with the last lease that it
received. A leader change is therefore invisible to the consumer, and repeats no delivery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from cluster.api import Leadership
from cluster.buffers import Buffer
from cluster.pump import Wait, wait_for
from cluster.tasks import TaskGroup
from node.base.background.timing import wait_until
from node.base.background.weak import ignore
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.large_delivery import LargeDelivery, LinkResponse
from node.delivery.consumer_stream import WINDOW_BYTES
from node.delivery.queue.session.credit import CreditAllocator
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.heartbeats import SessionHeartbeats
from node.delivery.queue.session.node_link import NodeLink
from node.delivery.queue.session.served_partition import ServedPartition
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlement_sender import SettlementSender
from node.delivery.queue.session.window import CreditWindow
from node.delivery.queue.session.withheld import WithheldDeliveries
from node.store.metadata.topics.model import Topic
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1.errors_pb2 import Error

_SILENT_RETRIES_MAX = 25
_RETRY_S = 0.02
_ERROR_RETRY_S = 0.25  # after an error other than a change of the leader
_LOST_S_MAX = 5.0  # The credit of a partition without a leader then goes to the others.
_CLOSE_S_MAX = 2.0
_START_S_MAX = 0.25  # the first credit waits this long for all leaders, so that priorities hold
# A leader that detaches the consumer for one of these reasons ends its session.
_FINAL_REASONS = (
    "SESSION_REPLACED",
    "SESSION_EXPIRED",
    "SUBSCRIPTION_NOT_FOUND",
    "QUOTA",
    "READ_ONLY",
)


class _Phase(Enum):
    """A session only moves down this list. It skips CLOSING unless its owner closes it."""

    RUNNING = auto()
    CLOSING = auto()  # It waits for its settlements, but attaches nothing and sends no credit.
    ENDED = auto()  # Its tasks and links are cancelled.


class SessionCallbacks(NamedTuple):
    """Holds the functions through which a session reports to its owner."""

    # A large batch comes beside its delivery. A returned wait blocks the leader's link.
    deliver: Callable[[wire.Delivery, Buffer | None], Wait | None]
    status: Callable[[int, Error | None], None]  # A partition has an error, or has recovered.
    lost: Callable[[RequestRefused], None]  # The session cannot go on, and must be stopped.
    skipped: Callable[[wire.RecordSkipped], None] = ignore
    reported: Callable[[own.ConsumerState], None] = ignore
    changed: Callable[[], None] = ignore  # A leader has answered a presence, or has been lost.
    grown: Callable[[Topic, range], None] = ignore  # The topic has these new partitions.


class QueueSession:
    """Attaches a session to its partitions, and holds its links and its credit.

    A partition is *attached* while its `leadership` is set, and `_links` then has a link to that
    node. While the session runs, every other partition has a task that attaches it.

    Without `named_partitions` it has all, including those that are added later. A session that
    already exists at the leaders `resumes_after` the last lease id received from each partition.
    One that `is_shared` tells them in a *presence* how many consumers it stands for.
    """

    def __init__(
        self,
        node: SessionServices,
        pool: DemandPool,
        tasks: TaskGroup,
        callbacks: SessionCallbacks,
        *,
        topic: Topic,
        consumer: own.OpenConsumer,
        named_partitions: Sequence[int] = (),
        window_records: int = 0,
        window_bytes: int = WINDOW_BYTES,
        resumes_after: Mapping[int, int] | None = None,
        is_shared: bool = False,
    ) -> None:
        self._node = node
        self._router = node.router
        self._tasks = tasks
        self._callbacks = callbacks
        self._topic = topic
        self._consumer = consumer
        self._follows_growth = not named_partitions
        self._last_lease_ids = resumes_after or {}
        self._presence = own.Presence() if is_shared else None
        self._phase = _Phase.RUNNING
        partitions = named_partitions or range(topic.partitions)
        self._partitions = {partition: self._new_partition(partition) for partition in partitions}
        self._links: dict[int, NodeLink] = {}  # by node id
        self._answered = asyncio.Event()  # A leader has answered a settlement or an attachment.
        self.window = CreditWindow(
            window_records,
            window_bytes,
            send=lambda allow: self._link_of(allow.partition).send(allow=allow),
            may_hold=() if resumes_after is None else partitions,
        )
        self.credit = CreditAllocator(
            self.window, pool, consumer, partitions, announce=self._announce_spare_credit
        )
        self.settlements = SettlementSender(
            topic=lambda: self._topic,
            node=node,
            tasks=tasks,
            credit=self.credit,
            links=self._links,
            link_of=self._link_of,
            answered=self._answered,
        )
        self._subscription_id = consumer.subscription_id
        self._unrestricted = node.pauses.unrestricted
        self.withheld = WithheldDeliveries(node.pauses, self._subscription_id, self.settlements)
        self.heartbeats = SessionHeartbeats(
            node.router, node.settling, consumer, self._partitions, self._links, is_shared
        )

    def start(self) -> None:
        self._node.heartbeats.add(self.heartbeats.liveness)
        for served in self._partitions.values():
            self._start_attaching(served)
        self._tasks.start(self._start_credit(), name="start")
        self._tasks.start(self._follow_growth(), name="growth")

    def stop(self) -> None:
        """Ends the session on this node only. The owner must then cancel the tasks."""
        self._phase = _Phase.ENDED
        self.settlements.stop()
        self._node.heartbeats.remove(self.heartbeats.liveness)
        self.credit.stop()

    async def close(self, received: Mapping[int, int] | None = None) -> None:
        """Releases the records at once. A partition without a leader does so at the timeout.

        `received` has the last lease id that reached the consumer from each partition, if known.
        """
        self._phase = _Phase.CLOSING
        self.credit.stop()
        self.settlements.flush_acks()
        # Earlier settlements must take effect first. A session that is still being opened would
        # survive the close, and withhold records from other consumers.
        settles = self.settlements.unanswered
        await wait_until(lambda: not settles and self._is_attached(), self._answered, _CLOSE_S_MAX)
        await self.close_everywhere(received)

    async def close_everywhere(self, received: Mapping[int, int] | None = None) -> None:
        """Ends the session in all partitions that have a leader, even after `stop`."""
        await self._node.settling.close_session(
            self._topic, self.partitions, self._consumer, _CLOSE_S_MAX, received
        )

    @property
    def partitions(self) -> list[int]:
        return list(self._partitions)

    def last_lease_id(self, partition: int) -> int:
        return self._partitions[partition].lease_id

    def is_quiet(self, partition: int, *, held: int) -> bool:
        """Returns whether the leader has no credit, and has leased no more than `held` records."""
        credit = self.window.credits.get(partition)
        if credit is None or credit.is_recalling or credit.unused_records:
            return False
        return credit.state.held_records <= held

    # --- the presence of a shared session --------------------------------------------------------

    def report_presence(self, consumers: int, *, is_exclusive: bool) -> None:
        """Reports to the current and future leaders how many consumers share the session."""
        assert self._presence is not None, "the session is not shared"
        number = self._presence.number + 1
        self._presence = own.Presence(number=number, consumers=consumers, is_exclusive=is_exclusive)
        for served in self._partitions.values():
            if served.leadership is not None and self._phase is not _Phase.ENDED:
                self._link_of(served.partition).send(presence=self._presence_at(served))

    def is_presence_accepted(self) -> bool | None:
        """Returns whether the leaders have accepted the last report, or None if answers are
        missing.

        Exclusive use needs the answers of all partitions. Otherwise the attached ones suffice.
        """
        assert self._presence is not None, "the session is not shared"
        answers = [one.presence for one in self._partitions.values() if one.leadership is not None]
        current = [one for one in answers if one and one.number == self._presence.number]
        if any(answer.is_refused for answer in current):
            return False
        needed = len(self._partitions if self._presence.is_exclusive else answers)
        return True if current and len(current) == needed else None

    def _presence_at(self, served: ServedPartition) -> own.Presence | None:
        if self._presence is None:
            return None
        presence = own.Presence(partition=served.partition)
        presence.MergeFrom(self._presence)
        return presence

    # --- the leaders -----------------------------------------------------------------------------

    def _is_attached(self) -> bool:
        """Returns whether every leader that was asked to attach a partition has answered."""
        return all(one.is_answered or not one.leadership for one in self._partitions.values())

    async def _start_credit(self) -> None:
        await wait_until(self._is_attached, self._answered, _START_S_MAX)
        if self._phase is _Phase.RUNNING:
            self.credit.start()

    async def _follow_growth(self) -> None:
        """Attaches the partitions that are added to the topic, unless the session names its own."""
        async for topic, added in self._router.growths(self._topic):
            self._topic = topic
            self._callbacks.grown(topic, added)
            if not self._follows_growth or self._phase is not _Phase.RUNNING:
                continue
            self.credit.add_partitions(added)
            for partition in added:
                served = self._new_partition(partition)
                self._partitions[partition] = served
                self._start_attaching(served)

    def _new_partition(self, partition: int) -> ServedPartition:
        lease_id = self._last_lease_ids.get(partition, 0)
        return ServedPartition(partition, self._topic.group_ids[partition], lease_id)

    def _start_attaching(self, served: ServedPartition, delay_s: float = 0) -> None:
        self.heartbeats.liveness.invalidate_keys()
        self._tasks.start(self._attach(served, delay_s), name=f"attach {served.partition}")

    async def _attach(self, served: ServedPartition, delay_s: float) -> None:
        """Attaches the partition at its leader, as soon as it has one."""
        if delay_s:
            await asyncio.sleep(delay_s)
        leadership = await self._wait_for_leader(served)
        if leadership is None:
            return
        if self._phase is not _Phase.RUNNING:
            return  # Attaching would open the session again.
        attach = own.AttachPartition(
            partition=served.partition,
            group_id=served.group_id,
            last_lease_id=served.lease_id,
            comes_back=served.was_attached,
            presence=self._presence_at(served),
        )
        served.leadership = leadership
        served.is_answered = False
        served.was_attached = True
        self._link_to_node(leadership[0]).send(attach=attach)

    async def _wait_for_leader(self, served: ServedPartition) -> Leadership | None:
        """Returns the partition's leader, or ends the session if the topic has been deleted."""
        loop = asyncio.get_running_loop()
        lost_at = loop.time()
        while True:
            try:
                return await self._router.hold(served.group_id, Deadline(_LOST_S_MAX))
            except RequestRefused as refused:
                if refused.reason == "TOPIC_NOT_FOUND":
                    self._lose(refused)
                    return None
                self._report_error(served, refused)
            if loop.time() - lost_at >= _LOST_S_MAX:
                self.window.forget(served.partition)
                self.credit.rebalance()

    def _link_to_node(self, node_id: int) -> NodeLink:
        """Returns the link to a node, and opens it if necessary."""
        link = self._links.get(node_id)
        if link is None:
            stream = self._node.open_link(node_id)
            link = NodeLink(node_id, stream, self._handle_response, self._link_ended, self._tasks)
            self._links[node_id] = link
            link.send(open=self._consumer)
        return link

    def _link_ended(self, link: NodeLink) -> None:
        if self._phase is _Phase.ENDED:
            return
        for served in self._partitions.values():
            if served.leadership is not None and served.leadership[0] == link.node_id:
                self._leader_lost(served)
        if self._links.get(link.node_id) is link:
            del self._links[link.node_id]

    def _leader_lost(self, served: ServedPartition) -> None:
        """Attaches the partition again, because its leader has failed or was replaced."""
        served.leadership = None
        self._answered.set()
        self.credit.leader_lost(served.partition)
        self.settlements.leader_lost(served.partition)
        self._start_attaching(served, _ERROR_RETRY_S if served.is_error_reported else _RETRY_S)
        self._callbacks.changed()

    def _handle_response(self, link: NodeLink, response: LinkResponse) -> Wait | None:
        kind: str | None
        if isinstance(response, LargeDelivery):
            kind = "delivery"
            large_batch = response.batch
        else:
            kind = response.WhichOneof("response")
            large_batch = None
        if kind is None:
            return None
        event = getattr(response, kind)
        served = self._partitions[event.partition]
        if served.leadership is None or served.leadership[0] != link.node_id:
            return None  # It comes from a former leader.
        if not served.is_answered:
            served.is_answered = True
            self._answered.set()
        match kind:
            case "delivery":
                if self._subscription_id not in self._unrestricted and not self.withheld.admit():
                    return partial(self._withhold, link, response, event)
                served.lease_id = event.lease_id
                return self._callbacks.deliver(event, large_batch)
            case "state":
                if served.is_error_reported:
                    served.is_error_reported = False
                    self._callbacks.status(served.partition, None)
                self.credit.update(event)
                self._callbacks.reported(event)
            case "presence_result":
                served.presence = event
                self._callbacks.changed()
            case "ack_result":
                self.settlements.link_answered(event.partition, event.number, event.outcomes)
            case "record_skipped":
                self._callbacks.skipped(event)
            case "detached":
                self._detached(served, RequestRefused.from_error(event.error))
        return None

    async def _withhold(
        self, link: NodeLink, response: LinkResponse, delivery: wire.Delivery
    ) -> None:
        """Gives back a delivery of a paused queue, unless the pause is just ending."""
        if await self.withheld.is_resumed_soon():
            await wait_for(self._handle_response(link, response))
            return
        served = self._partitions[delivery.partition]
        # Otherwise the next leader sends the lease again.
        if served.leadership is not None and served.leadership[0] == link.node_id:
            served.lease_id = delivery.lease_id
            self.withheld.give_back(delivery)

    def _detached(self, served: ServedPartition, refused: RequestRefused) -> None:
        """Ends the session or attaches again, depending on why a leader has dropped it."""
        if refused.reason in _FINAL_REASONS:
            self._lose(refused)
            return
        if refused.reason == "NOT_LEADER" and served.leadership is not None:
            self._router.lost(served.group_id, served.leadership)
        elif refused.reason == "NO_LEADER" and served.silent_retries < _SILENT_RETRIES_MAX:
            served.silent_retries += 1  # The leader is about to open a new queue.
        else:
            self._report_error(served, refused)
        self._leader_lost(served)

    def _link_of(self, partition: int) -> NodeLink:
        leadership = self._partitions[partition].leadership
        assert leadership is not None, f"partition {partition} is not attached"
        return self._links[leadership[0]]

    def _announce_spare_credit(self, partitions: frozenset[int]) -> None:
        for link in self._links.values():
            link.send(spare_credit=own.SpareCredit(partitions=partitions))

    def _report_error(self, served: ServedPartition, refused: RequestRefused) -> None:
        served.is_error_reported = True
        self._callbacks.status(served.partition, refused.error)

    def _lose(self, refused: RequestRefused) -> None:
        if self._phase is _Phase.RUNNING:  # A close makes the leaders drop the session too.
            self._callbacks.lost(refused)
