"""Serves Consume, Pull and Ack for the subscriptions of any topic, through any node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager
from functools import partial
from weakref import WeakValueDictionary

from cluster.api import PeerCalls, Platform
from cluster.tasks import TaskGroup
from node.base.counters import NodeCounters
from node.base.rpc.call import HOLD_S, Call, Deadline, Send
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.methods import FORWARDED_CONSUME
from node.base.rpc.peer_channel import NodeChannels
from node.delivery.consumer_stream import ConsumerStream, SessionRequest
from node.delivery.dead_letters.check import DeadLetterCheck
from node.delivery.dead_letters.mover import DeadLetterMover
from node.delivery.dead_letters.redrive_coordinator import AdmitRedrive, RedriveCoordinator
from node.delivery.dead_letters.redrive_plan import ReplaceBody
from node.delivery.dead_letters.redriver import Redriver
from node.delivery.idle_subscriptions import IdleSubscriptions
from node.delivery.liveness.heartbeats import NodeHeartbeats
from node.delivery.liveness.timeouts import NODE_HEARTBEAT
from node.delivery.push.sources import (
    SESSION_TIMEOUT_MS,
    ConsumerKind,
    ReplicatedSources,
    SessionRole,
)
from node.delivery.queue.leader.presence import TAKEOVER_PREFIX
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.delivery.queue.leader.session_updates import SHARED_CONSUMER_NAME
from node.delivery.queue.pauses import QueuePauses
from node.delivery.queue.receipts import subscription_of
from node.delivery.queue.session.consume_session import ConsumeSession
from node.delivery.queue.session.fetcher import LEASING_MAX, QueueFetcher
from node.delivery.queue.session.node_link import LinkStream
from node.delivery.queue.session.partition_pulls import PartitionPulls
from node.delivery.queue.session.pull import PullService
from node.delivery.queue.session.session_services import SessionServices
from node.delivery.queue.session.settlements import SettlementForwarder
from node.delivery.queue.session.supply_feed import DemandPools
from node.delivery.selectors import check_selector
from node.delivery.session_opening import hold_ms, new_session_id, session_request
from node.delivery.stream.failure_leader import FailureLeader
from node.delivery.stream.letters import StreamLetters
from node.delivery.stream.owners import PartitionOwners
from node.delivery.stream.pause import StreamPause
from node.delivery.stream.session import StreamSession
from node.delivery.subscriptions.browsing import browse
from node.log.events.service import EventLog
from node.log.read.positions import PositionService
from node.log.read.request import MESSAGE_BYTES_MAX
from node.log.read.reviews import IdleReviews
from node.log.read.service import ReadService
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.group_refusals import refuse_active_group
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import require_writable
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.storage.disk_watch import DiskRoom
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

# This shows a session to operators for the duration of a `with` block.
Listing = Callable[[SessionRequest, ConsumeSession | None], AbstractContextManager[None]]


class ConsumeService:
    """Finds the subscription of each call, and passes the call to the service for its kind.

    It also owns the background work of subscriptions. All calls may raise RequestRefused.
    """

    def __init__(
        self,
        *,
        router: PartitionRouter,
        access: CatalogAccess,
        channels: NodeChannels,
        calls: PeerCalls,
        draining: asyncio.Event,
        counters: NodeCounters,
        platform: Platform,
        wall_ms: Callable[[], int],
        tasks: TaskGroup,
        reading: ReadService,
        disk: DiskRoom,
        dead_letters: DeadLetterMover,
        events: EventLog,
        admit_redrive: AdmitRedrive,
        replace_body: ReplaceBody,
    ) -> None:
        self._router = router
        self._access = access
        self._channels = channels
        self._draining = draining
        self._counters = counters
        self._random = platform.random
        self._wall_ms = wall_ms
        pauses = self.pauses = QueuePauses(router, access.controller, calls, wall_ms)
        settings_of = pauses.settings_of
        self.dispatchers = DispatcherRegistry(
            router=router,
            settings_of=settings_of,
            random=platform.random,
            tasks=tasks,
            on_dead_letters=dead_letters.move,
        )
        names_of = dead_letters.names_of
        redriver = Redriver(router, access, tasks, disk, counters, browse, replace_body, names_of)
        # This and IdleSubscriptions register their own operations and tasks.
        RedriveCoordinator(router, access, redriver, events, admit_redrive, tasks)
        self._serve_sessions(calls, tasks)
        self._pulls = PartitionPulls(router, self.dispatchers, tasks, pauses)
        self._pulling = PullService(self._pulls, self._pools, tasks, draining)
        self._leasing = asyncio.Semaphore(LEASING_MAX)
        self.owners = PartitionOwners(
            router, tasks, self.dispatchers.growth_order, self.dispatchers.timeouts
        )
        letters = StreamLetters(router, dead_letters.store, self.dispatchers.budget, tasks)
        self.stream_failures = FailureLeader(router, letters)
        self.dead_letter_check = DeadLetterCheck(router, self.dispatchers.queue_leader)
        IdleSubscriptions(router, access, self.dispatchers, self.dead_letter_check, events, tasks)
        self._reading = reading
        self.positions = PositionService(router=router, access=access)
        clock = platform.clock
        self.sources = ReplicatedSources(
            self._sessions, self._shared_consumer, settings_of, clock.wall_ms, tasks, reading.ahead
        )

    def _serve_sessions(self, calls: PeerCalls, tasks: TaskGroup) -> None:
        router = self._router
        self._settling = SettlementForwarder(router, self.dispatchers, tasks)
        self._pools = DemandPools(router, self._open_link, tasks)
        calls.serve(NODE_HEARTBEAT, self.dispatchers.timeouts.renew)
        self._heartbeats = NodeHeartbeats(router, calls, tasks)
        self._reviews = WeakValueDictionary[int, IdleReviews]()
        self._sessions = SessionServices(
            router,
            self._settling,
            self._open_link,
            self._draining,
            self._heartbeats,
            self._pools,
            self.pauses,
        )

    # --- Consume ---------------------------------------------------------------------------------

    async def consume(
        self,
        opened: pb.OpenSession,
        requests: AsyncIterator[pb.ConsumeRequest],
        send: Send[wire.ConsumeResponse],
        call: Call,
        listed: Listing,
    ) -> None:
        """Runs a consumer's session until its stream ends. `opened` is the stream's first
        request."""
        topic, subscription = await self._find_subscription(opened, Deadline(HOLD_S))
        await refuse_active_group(self._access, topic, subscription)
        request = session_request(
            opened,
            topic,
            subscription,
            node_id=self._machine_id,
            now_ms=self._wall_ms(),
            random=self._random,
        )
        stream = self._new_stream(request, call, send)
        self._counters.consume_streams_now += 1
        try:
            if subscription.kind is SubscriptionKind.STREAM:
                member = StreamSession(
                    request,
                    stream,
                    self._router,
                    self.owners,
                    self.stream_failures,
                    self._reading,
                    self.positions,
                    self._heartbeats,
                )
                pause = StreamPause(self.pauses, subscription.subscription_id, member.set_paused)
                with listed(request, None), pause:
                    await member.run(requests)
            else:
                with self._pools.join(
                    topic, subscription.subscription_id, request.partitions
                ) as pool:
                    session = ConsumeSession(request, stream, self._sessions, pool)
                    with listed(request, session):
                        await session.run(requests)
        finally:
            self._counters.consume_streams_now -= 1

    async def _shared_consumer(
        self, names: pb.AckRequest, kind: ConsumerKind
    ) -> tuple[Topic, own.OpenConsumer]:
        """Describes a new session that the consumers of protocol adapters share on this node."""
        topic, _ = await self._find_subscription(names, Deadline(HOLD_S))
        if kind.selector:
            check_selector("open.selector", kind.selector)
        now_ms = self._wall_ms()
        prefix = f"{TAKEOVER_PREFIX}{now_ms:015d}-" if kind.role is SessionRole.TAKEOVER else ""
        consumer = own.OpenConsumer(
            subscription_id=kind.subscription_id,
            session_id=prefix + new_session_id(self._random),
            session_timeout_ms=SESSION_TIMEOUT_MS,
            consumer_name=f"{SHARED_CONSUMER_NAME}{self._router.node_id}",
            lease_ms=0,
            message_bytes_max=MESSAGE_BYTES_MAX,
            accepts_zstd=True,
            node_id=self._machine_id,
            opened_at_ms=now_ms,
            priority=kind.priority,
            is_pooled=True,
            selector=kind.selector,
            avoids_groups=kind.role is SessionRole.UNGROUPED,
        )
        return topic, consumer

    def _new_stream(
        self, request: SessionRequest, call: Call, send: Send[wire.ConsumeResponse]
    ) -> ConsumerStream:
        may_attach = request.opened.accept_attached_settled
        return ConsumerStream(
            call,
            send,
            draining=self._draining,
            wall_ms=self._wall_ms,
            count_error=self._counters.count_error,
            hold_ms=hold_ms(request.consumer, request.subscription),
            partitions=request.partitions,
            read_ahead=self._reading.ahead,
            reviews=self._reviews,
            lacks_leader=partial(self._router.lacks_leader, request.topic),
            attach_within_bytes=request.consumer.message_bytes_max if may_attach else 0,
            merges_settled=request.opened.accept_more_settled,
            attaches_many=request.opened.accept_more_attached,
        )

    @property
    def _machine_id(self) -> int:
        return self._router.catalog.machine_of(self._router.node_id)

    def _open_link(self, node_id: int) -> LinkStream:
        """Opens a stream to the queue leaders on a node, which may be this one."""
        if node_id == self._router.node_id:
            return self.dispatchers.link()
        return self._channels(node_id).bidi_stream(FORWARDED_CONSUME)

    # --- Ack and Pull ----------------------------------------------------------------------------

    async def resolve_receipts(self, request: pb.AckRequest, call: Call) -> None:
        """Fills in the topic and subscription of a request that names them only by receipts."""
        receipt = next((one.receipts[0] for one in request.settlements if one.receipts), "")
        # The first four fields name the topic and the subscription.
        if not receipt or any(field.number <= 4 for field, _ in request.ListFields()):
            return
        subscription_id = subscription_of(receipt, "settlements.receipts")
        catalog = self._router.catalog
        if catalog.subscription_by_id(subscription_id) is None:
            await self._access.current(Deadline.of(call))
        found = catalog.subscription_by_id(subscription_id)
        topic = None if found is None else catalog.topic(found.topic)
        if found is None or topic is None:
            text = "the subscription that these receipts are of was deleted"
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        request.topic = topic.name
        request.subscription = found.name
        request.subscription_id = subscription_id

    async def ack(self, request: pb.AckRequest, call: Call) -> pb.AckResponse:
        """Settles leased records, and returns when the results are durable."""
        deadline = Deadline.of(call, default=self._router.write_deadline)
        topic, subscription = await self._find_subscription(request, deadline)
        if subscription.kind is not SubscriptionKind.QUEUE:
            text = f"{subscription.name} is of kind STREAM and has no leases: commit positions"
            raise bad_request("subscription", text)
        results = await self._settling.settle(
            topic, subscription.subscription_id, request.settlements, deadline
        )
        return pb.AckResponse(results=results)

    async def pulled_queue(
        self, request: pb.PullRequest, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Returns the topic and subscription of a Pull, which must be of kind QUEUE."""
        topic, subscription = await self._find_subscription(request, deadline)
        if subscription.kind is not SubscriptionKind.QUEUE:
            text = f"{subscription.name} is of kind STREAM: use Consume, or Read and Commit"
            raise bad_request("subscription", text)
        return topic, subscription

    async def pull(self, request: pb.PullRequest, call: Call) -> wire.PullResponse:
        """Leases records to a caller without a stream."""
        topic, subscription = await self.pulled_queue(request, Deadline.of(call))
        session_id = request.session_id or new_session_id(self._random)
        return await self._pulling.pull(topic, subscription, request, session_id, call)

    def fetcher(self, caller: str, consumer_name: str) -> QueueFetcher:
        """Returns what leases and settles records for one member of a Kafka share group."""
        nonce = new_session_id(self._random)[:12]
        return QueueFetcher(
            self._pulls, self._pools, self._settling, self._leasing, caller, nonce, consumer_name
        )

    # --- lookups ---------------------------------------------------------------------------------

    async def _find_subscription(
        self, request: pb.OpenSession | pb.AckRequest | pb.PullRequest, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        topic_id = request.topic_id if request.HasField("topic_id") else None
        subscription_id = request.subscription_id if request.HasField("subscription_id") else None
        topic = await self._router.topic(request.topic, topic_id, deadline)
        require_writable(self._router.catalog, topic.number)
        if not isinstance(request, pb.AckRequest):
            topic = await self._router.with_partition(topic, _highest_partition(request), deadline)
        subscription = await self._access.known_subscription(
            topic, request.subscription, subscription_id, deadline
        )
        return topic, subscription


def _highest_partition(request: pb.OpenSession | pb.PullRequest) -> int:
    """Returns the highest partition that the request names, which may have been added just now."""
    named = list(request.partitions)
    if isinstance(request, pb.OpenSession):
        named += (last.partition for last in request.last_lease_ids)
        named += (last.partition for last in request.last_offsets)
    return max(named, default=0)
