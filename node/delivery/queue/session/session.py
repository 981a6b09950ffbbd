"""Connects a queue consumer's stream to the leaders of its partitions. Runs on the serving node.

    consumer ◄──► ConsumeSession ──credit, acks───► LeaderLink of each node that leads partitions
                       │     ▲
                       │     └── deliveries, states
                       └── other settlements: separate calls to the leader (settlement_sender.py)

A partition without a link waits for a leader, and attaches there with the last lease that it
received. A leader change is therefore invisible to the consumer, and repeats no delivery.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from enum import Enum, auto

from cluster.api import Leadership
from cluster.pump import Wait
from cluster.tasks import TaskGroup
from node.base.background.timing import wait_until
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.delivery.consumer_stream import (
    WINDOW_BYTES,
    ConsumerSession,
    ConsumerStream,
    SessionRequest,
)
from node.delivery.queue.session.credit import CreditAllocator
from node.delivery.queue.session.demand import DemandPool
from node.delivery.queue.session.heartbeats import SessionHeartbeats
from node.delivery.queue.session.node_link import NodeLink
from node.delivery.queue.session.served_partition import ServedPartition
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlement_sender import SettlementSender
from node.delivery.queue.session.window import CreditWindow
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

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
    """A session only moves down this list. It skips CLOSING if its stream breaks."""

    RUNNING = auto()
    CLOSING = auto()  # It waits for its settlements, but attaches nothing and sends no credit.
    ENDED = auto()  # Its tasks and links are cancelled.


class ConsumeSession(ConsumerSession):
    """The session of one consumer of a queue subscription.

    A partition is *attached* while its `leadership` is set, and `_links` then has a link to that
    node. While the session runs, every other partition has a task that attaches it.

    The consumers of protocol adapters on one node share a session. Only such a session has a
    `presence`, which tells the leaders how many consumers it stands for.
    """

    def __init__(
        self,
        request: SessionRequest,
        stream: ConsumerStream,
        node: SessionServices,
        pool: DemandPool,
        presence: own.Presence | None,
    ) -> None:
        super().__init__(request, stream, node.router)
        opened = request.opened
        consumer = request.consumer
        partitions = request.partitions
        self._node = node
        stream.answers.shares_delivery = opened.accept_more_attached
        is_new = not opened.HasField("session_id")
        self._window = CreditWindow(
            opened.window_records,
            opened.window_bytes or WINDOW_BYTES,
            send=lambda allow: self._link_of(allow.partition).send(allow=allow),
            may_hold=() if is_new else partitions,
        )
        self.credit = CreditAllocator(
            self._window, pool, consumer, partitions, announce=self._announce_spare_credit
        )
        arrived = () if is_new else opened.last_lease_ids
        self._last_lease_ids = {last.partition: last.lease_id for last in arrived}
        self._partitions = {partition: self._new_partition(partition) for partition in partitions}
        self._links: dict[int, NodeLink] = {}  # by node id
        self._answered = asyncio.Event()  # A leader has answered a settlement or an attachment.
        self.settlements = SettlementSender(
            topic=request.topic,
            subscription_id=consumer.subscription_id,
            node=node,
            stream=stream,
            tasks=self._tasks,
            window=self._window,
            credit=self.credit,
            links=self._links,
            link_of=self._link_of,
            answered=self._answered,
        )
        self._heartbeats = SessionHeartbeats(
            node.router,
            node.settling,
            consumer,
            self._partitions,
            self._links,
            is_shared=presence is not None,
        )
        self._phase = _Phase.RUNNING
        self._presence = presence
        self.has_groups = False  # see ConsumerState.has_groups
        self.is_recalled = False  # see ConsumerState.recalls_ahead; the owner resets it
        # This is called when a leader has reported on the session, or has been lost.
        self.on_change: Callable[[], None] = lambda: None
        # The owner of a shared session takes the deliveries itself.
        self.deliver: Callable[[wire.Delivery], Wait | None] = stream.send_delivery

    def _start(self, tasks: TaskGroup, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        tasks.start(self._read_requests(requests), name="read")
        self._node.heartbeats.add(self._heartbeats.liveness)
        for served in self._partitions.values():
            self._start_attaching(served)
        tasks.start(self._start_credit(), name="start")
        tasks.start(self._follow_growth(), name="growth")

    def _stop(self) -> None:
        self._phase = _Phase.ENDED
        self.settlements.stop()
        self._node.heartbeats.remove(self._heartbeats.liveness)
        self.credit.stop()
        super()._stop()

    @property
    def window_records(self) -> int:
        return self._window.records

    # --- shared sessions, whose owner in this process calls these instead of sending requests ----

    @property
    def partitions(self) -> list[int]:
        return list(self._partitions)

    def is_quiet(self, partition: int, *, held: int) -> bool:
        """Returns whether the leader has no credit, and has leased no more than `held` records."""
        credit = self._window.credits.get(partition)
        if credit is None or credit.is_recalling or credit.unused_records:
            return False
        return credit.state.held_records <= held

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

    # --- the consumer ----------------------------------------------------------------------------

    async def _read_requests(self, requests: AsyncIterator[pb.ConsumeRequest]) -> None:
        try:
            async for request in requests:
                self._heartbeats.note_request()
                if await self._handle_request(request):
                    break
        except RequestRefused as refused:
            self._stream.refuse(refused)
        await self.settlements.until_all_answered()
        self._stream.end()

    async def _handle_request(self, request: pb.ConsumeRequest) -> bool:
        """Handles a request, and returns whether it has closed the session."""
        match request.WhichOneof("command"):
            case "settle":
                if not self.settlements.try_single_ack(request.settle):
                    await self.settlements.settle(request.settle)
                await self._stream.until_responses_drain()
            case "commit":
                text = "a subscription of kind QUEUE has no positions: settle its records"
                result = pb.CommitResult(
                    partition=request.commit.partition, error=bad_request("commit", text).error
                )
                self._stream.send(committed=pb.Committed(result=result))
                await self._stream.until_responses_drain()
            case "heartbeat":
                self.settlements.flush_acks()
            case "close":
                await self._close()
                return True
            case _:
                self._control_flow(request, self.credit)
        return False

    async def _close(self) -> None:
        """Releases the records at once. A partition without a leader does so at the timeout."""
        self._stream.close()
        self._phase = _Phase.CLOSING
        self.credit.stop()
        self.settlements.flush_acks()
        # Earlier settlements must take effect first. A session that is still being opened would
        # survive the close, and withhold records from other consumers.
        settles = self.settlements.unanswered
        await wait_until(lambda: not settles and self._is_attached(), self._answered, _CLOSE_S_MAX)
        await self.close_everywhere()

    async def close_everywhere(self) -> None:
        """Ends the session in all partitions that have a leader, even after `run` has failed."""
        await self._node.settling.close_session(
            self._topic, list(self._partitions), self._consumer, _CLOSE_S_MAX
        )

    # --- the leaders -----------------------------------------------------------------------------

    def _is_attached(self) -> bool:
        """Returns whether every leader that was asked to attach a partition has answered."""
        return all(one.is_answered or not one.leadership for one in self._partitions.values())

    async def _start_credit(self) -> None:
        await wait_until(self._is_attached, self._answered, _START_S_MAX)
        if self._phase is _Phase.RUNNING:
            self.credit.start()

    async def _follow_growth(self) -> None:
        """Attaches the partitions that are added to the topic, unless the consumer named its
        own."""
        async for topic, added in self._router.growths(self._topic):
            self._topic = topic
            self.settlements.topic = topic
            if self._opened.partitions or self._phase is not _Phase.RUNNING:
                continue
            self.credit.add_partitions(added)
            self.credit.pause(added, self._is_all_paused)
            for partition in added:
                served = self._new_partition(partition)
                self._partitions[partition] = served
                self._start_attaching(served)

    def _new_partition(self, partition: int) -> ServedPartition:
        lease_id = self._last_lease_ids.get(partition, 0)
        return ServedPartition(partition, self._topic.group_ids[partition], lease_id)

    def _start_attaching(self, served: ServedPartition, delay_s: float = 0) -> None:
        self._heartbeats.liveness.keys = None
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
        """Returns the partition's leader, or ends the stream if the topic has been deleted."""
        loop = asyncio.get_running_loop()
        lost_at = loop.time()
        while True:
            try:
                return await self._router.hold(served.group_id, Deadline(_LOST_S_MAX))
            except RequestRefused as refused:
                if refused.reason == "TOPIC_NOT_FOUND":
                    self._stream.refuse(refused)
                    return None
                self._report_error(served, refused)
            if loop.time() - lost_at >= _LOST_S_MAX:
                self._window.forget(served.partition)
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
        self.on_change()

    def _handle_response(self, link: NodeLink, response: own.ConsumeLinkResponse) -> Wait | None:
        kind = response.WhichOneof("response")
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
                served.lease_id = event.lease_id
                return self.deliver(event)
            case "state":
                if served.is_error_reported:
                    served.is_error_reported = False
                    self._stream.send_status(served.partition)
                self.has_groups |= event.has_groups
                self.is_recalled |= event.recalls_ahead
                self.credit.update(event)
                self.on_change()
            case "presence_result":
                served.presence = event
                self.on_change()
            case "ack_result":
                self.settlements.link_answered(event.partition, event.number, event.outcomes)
            case "record_skipped":
                self._stream.send(record_skipped=event)
            case "detached":
                self._detached(served, RequestRefused.from_error(event.error))
        return None

    def _detached(self, served: ServedPartition, refused: RequestRefused) -> None:
        """Ends the stream or attaches again, depending on why a leader has dropped the consumer."""
        if refused.reason in _FINAL_REASONS:
            self._stream.refuse(refused)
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
        self._stream.send_status(served.partition, refused.error)
