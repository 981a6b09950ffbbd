"""Consume and Ack: subscriptions, through any node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial

from cluster import features
from cluster.api import Platform
from cluster.tasks import TaskGroup
from node.consume.consumer_stream import (
    ConsumerStream,
    check_session_timeout,
    checked_window,
)
from node.consume.dead_letters.mover import DeadLetterMover
from node.consume.dead_letters.redrive_coordinator import RedriveCoordinator
from node.consume.dead_letters.redriver import Redriver
from node.consume.idle_subscriptions import IdleSubscriptions
from node.consume.push.sources import ReplicatedSources
from node.consume.queue.leader.registry import DispatcherRegistry
from node.consume.queue.receipts import subscription_of
from node.consume.queue.session.heartbeats import HeartbeatRelay
from node.consume.queue.session.node_link import LinkStream
from node.consume.queue.session.pull import PullService, pull_request, sessions_of
from node.consume.queue.session.session import ConsumeSession
from node.consume.queue.session.settlements import SettlementForwarder
from node.consume.queue.session.supply_feed import DemandPools
from node.consume.queue.settings import settings_in_force
from node.consume.stream.owners import PartitionOwners
from node.consume.stream.session import StreamSession
from node.metadata.catalog_access import CatalogAccess
from node.metadata.objects.group_records import refuse_active_group
from node.metadata.partition_router import PartitionRouter, no_partition
from node.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.metadata.topics.subscription_settings import QueueSettings, check_lease, queue_settings
from node.observability.counters import NodeCounters
from node.read.positions import PositionService
from node.read.request import accepts_zstd, check_message_bytes
from node.read.service import ReadService
from node.records.ingest import PRIORITY_MAX
from node.rpc.call import HOLD_S, Call, Deadline, Send
from node.rpc.errors import RequestRefused, bad_request
from node.rpc.methods import FORWARDED_CONSUME
from node.rpc.peer_channel import NodeChannels
from node.storage.disk_watch import DiskRoom
from node.v1 import consume_pb2 as own
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

SESSION_TIMEOUT_MS = 30_000
NAME_BYTES_MAX = 200


class ConsumeService:
    """Serves Consume, Pull and Ack, and owns the background work of subscriptions on this node."""

    def __init__(
        self,
        *,
        router: PartitionRouter,
        access: CatalogAccess,
        channels: NodeChannels,
        draining: asyncio.Event,
        counters: NodeCounters,
        platform: Platform,
        tasks: TaskGroup,
        reading: ReadService,
        disk: DiskRoom,
    ) -> None:
        self._router = router
        self._access = access
        self._channels = channels
        self._draining = draining
        self._counters = counters
        self._random = platform.random
        self._clock = platform.clock
        self.dead_letters = DeadLetterMover(router, tasks, disk, counters)
        self.leading = DispatcherRegistry(
            router=router,
            settings_of=self._settings_of,
            random=platform.random,
            tasks=tasks,
            on_dead_letters=self.dead_letters.move,
        )
        redriver = Redriver(router, access, tasks, disk, counters)
        RedriveCoordinator(router, access, redriver, tasks)
        self._settling = SettlementForwarder(router, self.leading)
        self._pools = DemandPools(router, self._open_link, tasks)
        self._heartbeats = HeartbeatRelay(router, self.leading, tasks)
        self._pulling = PullService(router, self.leading, self._pools, tasks)
        self.owners = PartitionOwners(router, tasks, self.leading.growth_order)
        IdleSubscriptions(router, access, self.leading, tasks)
        self._reading = reading
        self.positions = PositionService(router=router, access=access)
        self.sources = ReplicatedSources(self._shared_session, self._settings_of, tasks)

    # --- services --------------------------------------------------------------------------------

    async def consume(
        self,
        opened: pb.OpenSession,
        requests: AsyncIterator[pb.ConsumeRequest],
        send: Send[wire.ConsumeResponse],
        call: Call,
    ) -> None:
        """Raises RequestRefused."""
        topic, subscription = await self._subscription(opened, Deadline(HOLD_S))
        await refuse_active_group(self._access, topic, subscription)
        consumer = self._consumer(opened, subscription)
        partitions = _partitions(opened.partitions, topic)
        stream = ConsumerStream(
            call,
            send,
            draining=self._draining,
            wall_ms=self._clock.wall_ms,
            count_error=self._counters.count_error,
            hold_ms=_hold_ms(consumer, subscription),
            partitions=partitions,
            lacks_leader=partial(self._router.lacks_leader, topic),
            attach_within_bytes=consumer.message_bytes_max if opened.accept_attached_settled else 0,
        )
        if subscription.kind is SubscriptionKind.STREAM:
            member = StreamSession(
                router=self._router,
                owners=self.owners,
                reading=self._reading,
                positions=self.positions,
                topic=topic,
                subscription=subscription,
                consumer=consumer,
                opened=opened,
                stream=stream,
            )
            await self._run(member, requests)
            return
        with self._pools.join(topic, subscription.subscription_id, partitions) as pool:
            session = ConsumeSession(
                router=self._router,
                settling=self._settling,
                pool=pool,
                heartbeats=self._heartbeats,
                open_link=self._open_link,
                topic=topic,
                consumer=consumer,
                opened=opened,
                partitions=partitions,
                stream=stream,
            )
            await self._run(session, requests)

    @asynccontextmanager
    async def _shared_session(
        self, opened: pb.OpenSession, send: Send[wire.ConsumeResponse]
    ) -> AsyncIterator[ConsumeSession]:
        """Builds the session that the consumers of protocol adapters share on this node."""
        await self._router.ensure_cluster_version(features.DECLARED_QUEUES)
        topic, subscription = await self._subscription(opened, Deadline(HOLD_S))
        consumer, partitions = self._consumer(opened, subscription), _partitions((), topic)
        consumer.consumer_name = f"shared by node {self._router.node_id}"
        stream = ConsumerStream(
            None,
            send,
            # Closing connections still need the session, to return their messages.
            draining=asyncio.Event(),
            wall_ms=self._clock.wall_ms,
            count_error=self._counters.count_error,
            hold_ms=consumer.session_timeout_ms,
            partitions=partitions,
            lacks_leader=partial(self._router.lacks_leader, topic),
        )
        with self._pools.join(topic, subscription.subscription_id, partitions) as pool:
            yield ConsumeSession(
                router=self._router,
                settling=self._settling,
                pool=pool,
                heartbeats=self._heartbeats,
                open_link=self._open_link,
                topic=topic,
                consumer=consumer,
                opened=opened,
                partitions=partitions,
                stream=stream,
                presence=own.Presence(),
            )

    async def _run(
        self, session: ConsumeSession | StreamSession, requests: AsyncIterator[pb.ConsumeRequest]
    ) -> None:
        self._counters.consume_streams_now += 1
        try:
            await session.run(requests)
        finally:
            self._counters.consume_streams_now -= 1

    async def resolve_receipts(self, request: pb.AckRequest, call: Call) -> None:
        """Fills in the topic and subscription of a request that names them only by receipts."""
        receipt = next((one.receipts[0] for one in request.settlements if one.receipts), "")
        if receipt and not any(field.number <= 4 for field, _ in request.ListFields()):
            topic, subscription = await self._subscription_of(receipt, Deadline.of(call))
            request.topic, request.subscription = topic.name, subscription.name
            request.subscription_id = subscription.subscription_id

    async def ack(self, request: pb.AckRequest, call: Call) -> pb.AckResponse:
        """Raises RequestRefused for what is malformed."""
        deadline = Deadline.of(call)
        topic, subscription = await self._subscription(request, deadline)
        if subscription.kind is not SubscriptionKind.QUEUE:
            text = f"{subscription.name} is of kind STREAM and has no leases: commit positions"
            raise bad_request("subscription", text)
        results = await self._settling.settle(
            topic, subscription.subscription_id, request.settlements, deadline
        )
        return pb.AckResponse(results=results)

    async def pull(self, request: pb.PullRequest, call: Call) -> wire.PullResponse:
        """Raises RequestRefused."""
        deadline = Deadline.of(call)
        topic, subscription = await self._subscription(request, deadline)
        if subscription.kind is not SubscriptionKind.QUEUE:
            text = f"{subscription.name} is of kind STREAM: use Consume, or Read and Commit"
            raise bad_request("subscription", text)
        settings = queue_settings(subscription.settings)
        session_id = request.session_id or self._new_session_id()
        asked = pull_request(request, subscription.subscription_id, session_id, settings)
        response = await self._pulling.pull(
            topic,
            subscription,
            _partitions(request.partitions, topic),
            asked,
            caller=sessions_of(session_id) if request.session_timeout_ms else "",
            is_single_attempt=request.single_attempt,
            follows_growth=not request.partitions,
            wait_s=request.wait_ms / 1000,
            deadline=Deadline.of(call, wait_ms=request.wait_ms),
        )
        response.session_id = session_id
        return response

    # --- what they need --------------------------------------------------------------------------

    async def _subscription(
        self, request: pb.OpenSession | pb.AckRequest | pb.PullRequest, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Raises RequestRefused."""
        topic_id = request.topic_id if request.HasField("topic_id") else None
        wanted = request.subscription_id if request.HasField("subscription_id") else None
        topic = await self._router.topic(request.topic, topic_id, deadline)
        if not isinstance(request, pb.AckRequest):
            topic = await self._router.with_partition(topic, _highest_partition(request), deadline)
        return topic, await self._access.known_subscription(
            topic, request.subscription, wanted, deadline
        )

    async def _subscription_of(
        self, receipt: str, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Raises RequestRefused."""
        subscription_id = subscription_of(receipt, "settlements.receipts")
        catalog = self._router.catalog
        if catalog.subscription_by_id(subscription_id) is None:
            await self._access.current(deadline)
        found = catalog.subscription_by_id(subscription_id)
        topic = catalog.topic(found.topic) if found is not None else None
        if found is None or topic is None:
            text = "the subscription that these receipts are of was deleted"
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return topic, found

    def _consumer(self, opened: pb.OpenSession, subscription: Subscription) -> own.OpenConsumer:
        """As the leaders are told. Raises RequestRefused."""
        timeout_ms = opened.session_timeout_ms or SESSION_TIMEOUT_MS
        check_session_timeout("open.session_timeout_ms", timeout_ms)
        for field, text in (
            ("open.consumer_name", opened.consumer_name),
            ("open.session_id", opened.session_id),
        ):
            if len(text.encode()) > NAME_BYTES_MAX:
                raise bad_request(field, f"is longer than {NAME_BYTES_MAX} bytes")
        checked_window(opened.window_records, "open.window_records")
        lease_ms = opened.lease_ms if opened.HasField("lease_ms") else None
        if lease_ms:
            check_lease("open.lease_ms", lease_ms)
        if opened.priority > PRIORITY_MAX:
            raise bad_request("open.priority", f"{opened.priority} is above {PRIORITY_MAX}")
        if opened.priority and subscription.kind is SubscriptionKind.STREAM:
            raise bad_request("open.priority", f"{subscription.name} is of kind STREAM: has none")
        return own.OpenConsumer(
            subscription_id=subscription.subscription_id,
            session_id=opened.session_id or self._new_session_id(),
            session_timeout_ms=timeout_ms,
            consumer_name=opened.consumer_name,
            lease_ms=lease_ms,
            message_bytes_max=check_message_bytes(opened.max_message_bytes),
            accepts_zstd=accepts_zstd(opened.accept_codecs),
            node_id=self._router.node_id,
            opened_at_ms=self._clock.wall_ms(),
            priority=opened.priority,
            is_pooled=True,
        )

    def _new_session_id(self) -> str:
        return f"{self._random.randrange(0, 1 << 128):032x}"

    def _open_link(self, node_id: int) -> LinkStream:
        if node_id == self._router.node_id:
            return self.leading.link()
        return self._channels(node_id).bidi_stream(FORWARDED_CONSUME)

    def _settings_of(self, subscription_id: str) -> QueueSettings | None:
        row = self._router.catalog.subscription_by_id(subscription_id)
        return None if row is None else settings_in_force(self._router.catalog, row)


def _hold_ms(consumer: own.OpenConsumer, subscription: Subscription) -> int:
    """How long the consumer keeps its records if no leader hears of it."""
    timeout_ms = consumer.session_timeout_ms
    if subscription.kind is SubscriptionKind.STREAM:
        return timeout_ms
    settings = queue_settings(subscription.settings)
    lease_ms = consumer.lease_ms if consumer.HasField("lease_ms") else settings.lease_ms
    return min(timeout_ms, lease_ms or timeout_ms)


def _highest_partition(request: pb.OpenSession | pb.PullRequest) -> int:
    """Returns the highest partition that the request names, which may have been added just now."""
    named = list(request.partitions)
    if isinstance(request, pb.OpenSession):
        named += (last.partition for last in request.last_lease_ids)
        named += (last.partition for last in request.last_offsets)
    return max(named, default=0)


def _partitions(asked: Iterable[int], topic: Topic) -> list[int]:
    """Those that are consumed. Raises RequestRefused."""
    wanted = list(dict.fromkeys(asked))
    for partition in wanted:
        if partition >= topic.partitions:
            raise no_partition(topic, partition)
    return wanted or list(range(topic.partitions))
