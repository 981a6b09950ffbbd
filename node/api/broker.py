"""The root of the broker API, through which all protocol adapters reach the broker.

Each subject has its own API object. The native calls for reading and consuming are defined here.
Such a call authenticates the caller (`admit`), checks its rights (`authorize`) and calls a service.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import InitVar, dataclass
from functools import partial

from cluster.api import ClusterTime
from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.callers import CallerApi
from node.api.access.rules import (
    CONSUME,
    DESCRIBE_SUBSCRIPTION,
    READ_TOPIC,
    own_session,
    receipt_rule,
)
from node.api.access.ticket import Ticket
from node.api.admin.calls import AdminApi
from node.api.admin.mqtt.calls import MqttAdminApi
from node.api.admin.security import SecurityApi
from node.api.backup import BackupApi
from node.api.channels import ChannelApi
from node.api.context import RequestContext
from node.api.destinations.calls import DestinationApi
from node.api.exchanges.calls import RoutingApi
from node.api.mirrors.calls import MirrorApi
from node.api.mqtt.client import MqttApi
from node.api.policies import PolicyApi
from node.api.provisioning.calls import ProvisioningApi
from node.api.queues.ack_timeouts import AckTimeouts
from node.api.queues.calls import QueueApi
from node.api.queues.consuming import ConsumingApi
from node.api.redis_streams.entries import StreamEntriesApi
from node.api.redis_streams.groups import StreamGroupApi
from node.api.redis_streams.keys import StreamRenamingApi
from node.api.schedules import ScheduleApi
from node.api.topics.delivery_meter import DeliveryMeter
from node.api.topics.group_configs import GroupConfigApi
from node.api.topics.groups import GroupApi
from node.api.topics.log_reading import LogReadingApi
from node.api.topics.log_writing import LogWritingApi
from node.api.topics.publishing import PublishApi
from node.api.topics.share_groups import ShareGroupApi
from node.api.topics.shares import ShareApi
from node.api.transactions.calls import TransactionApi
from node.api.virtual_hosts import VirtualHostApi
from node.base.rpc.call import Send
from node.base.rpc.errors import bad_request
from node.delivery.queue.session.pull import WAIT_MS_MAX
from node.delivery.service import ConsumeService
from node.log.read.service import Evict, ReadService
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb


@dataclass(kw_only=True, eq=False, repr=False)
class BrokerApi:
    """Offers everything that a client can do, independently of any wire protocol.

    Requests and responses are the messages of messaging.proto, except that record batches are
    opaque bytes (see `node.api.records`). A call may modify the request that it is given.
    """

    admin: AdminApi
    security: SecurityApi
    backup: BackupApi
    callers: CallerApi
    publisher: PublishApi
    log_writing: LogWritingApi
    log_reading: LogReadingApi
    queues: QueueApi
    routing: RoutingApi
    consuming: ConsumingApi
    ack_timeouts: AckTimeouts
    destinations: DestinationApi
    groups: GroupApi
    share_groups: ShareGroupApi
    group_configs: GroupConfigApi
    stream_groups: StreamGroupApi
    stream_entries: StreamEntriesApi
    stream_renaming: StreamRenamingApi
    channels: ChannelApi
    transactions: TransactionApi
    schedules: ScheduleApi
    policies: PolicyApi
    provisioning: ProvisioningApi
    virtual_hosts: VirtualHostApi
    mirrors: MirrorApi
    mqtt: MqttApi
    mqtt_admin: MqttAdminApi
    time: ClusterTime
    allowing_for_writes: Callable[[float], float]  # lengthens a timeout while most disks are slow
    # Adapters cannot reach these, because the services check no rights.
    read: InitVar[ReadService]
    delivery: InitVar[ConsumeService]
    admission: InitVar[Admission]

    def __post_init__(
        self, read: ReadService, delivery: ConsumeService, admission: Admission
    ) -> None:
        self.wall_ms = self.time.now_ms
        self._read = read
        self.read_ahead = read.ahead
        self._consume = delivery
        self._admission = admission
        self._meter = DeliveryMeter(admission, self.wall_ms)
        self.work = self.routing.work
        self.ignored_settings = admission.ignored_settings
        self.shares = ShareApi(delivery, admission)
        self.publish = self.publisher.publish_batch
        self.publish_stream = self.publisher.publish_stream
        self.open_producer = self.publisher.open_producer
        self._pull = admission.download(
            "Pull", self._pull_counted, CONSUME, own_session, waits_on=lambda pull: pull.topic
        )
        self.commit = admission.query("Commit", delivery.positions.commit, CONSUME)
        self.get_positions = admission.query(
            "GetPositions", delivery.positions.get_positions, DESCRIBE_SUBSCRIPTION
        )

    async def fetch(
        self,
        request: pb.ReadRequest,
        context: RequestContext,
        *,
        evict: Evict = asyncio.Task.cancel,
    ) -> AsyncGenerator[wire.ReadResponse]:
        """Reads a topic without a subscription.

        If the caller stops iterating while other readers wait for memory, `evict` is called with
        its task.
        """
        with AS_REFUSALS, await self._admission.admit("Read", context) as ticket:
            await self._admission.authorize(ticket, request, READ_TOPIC)
            await self._admission.bind_to_name(ticket, request.topic)
            async with aclosing(self._read.read(request, context, evict=evict)) as responses:
                read = partial(anext, responses, None)
                with context.client.poll(context.qualify(request.topic)):
                    while (response := await ticket.guard(read)) is not None:
                        for step_s in self._meter.pauses(context, response):
                            yield wire.ReadResponse(heartbeat=self._meter.heartbeat())
                            await ticket.sleep(step_s)
                        context.client.sent(response.delivery)
                        yield response
                        del response  # An idle stream would keep the batch in memory.

    async def receive(self, request: pb.PullRequest, context: RequestContext) -> wire.PullResponse:
        """Leases records of a queue subscription, and waits for some if the request says so."""
        # Authorization fills in a missing session id, which the caller does not know yet.
        request.single_attempt |= not request.session_id
        return await self._pull(request, context)

    async def _pull_counted(
        self, request: pb.PullRequest, context: RequestContext
    ) -> wire.PullResponse:
        if context.principal.expires_at_ms and request.wait_ms <= WAIT_MS_MAX:
            request.wait_ms = int(min(request.wait_ms, self._admission.wait_ms_max(context)))
        with context.client.poll(context.qualify(request.topic), request.subscription) as source:
            response = await self._consume.pull(request, context)
        for delivery in response.deliveries:
            context.client.pulled(source, delivery)
        return response

    async def settle(self, request: pb.AckRequest, context: RequestContext) -> pb.AckResponse:
        """Acknowledges, releases, retries, dead-letters or extends leased records."""
        with AS_REFUSALS, await self._admission.admit("Ack", context) as ticket:
            rule = CONSUME if request.topic else receipt_rule
            await self._consume.resolve_receipts(request, context)
            await self._admission.authorize(
                ticket, request, rule, self._admission.reply_rule.of_settlements
            )
            return await self._consume.ack(request, context)

    async def consume(
        self,
        requests: AsyncIterator[pb.ConsumeRequest],
        send: Send[wire.ConsumeResponse],
        context: RequestContext,
    ) -> None:
        """Runs a consumer session for a client that sends its own heartbeats and can resume it."""
        with AS_REFUSALS, await self._admission.admit("Consume", context) as ticket:
            first = await ticket.guard(partial(anext, aiter(requests), None))
            if first is None or first.WhichOneof("command") != "open":
                raise bad_request("open", "must come first")
            await self._admission.authorize(ticket, first.open, CONSUME, own_session)
            await self._admission.bind_to_name(ticket, first.open.topic)
            send = partial(self._meter.send_counted, send, ticket)
            if context.authorizer is not None:
                send = partial(self._meter.send_paced, send, context)
                requests = self._with_checked_replies(requests, ticket, first.open.topic)
            listed = context.client.streaming
            await ticket.guard(
                partial(self._consume.consume, first.open, requests, send, context, listed)
            )

    async def _with_checked_replies(
        self, requests: AsyncIterator[pb.ConsumeRequest], ticket: Ticket, topic: str
    ) -> AsyncIterator[pb.ConsumeRequest]:
        """Ends the stream if a dead letter would get a reply address that is denied."""
        async for request in requests:
            failed = (failure.settlement for failure in request.failures.failures)
            settlements = (*request.settle.settlements, *failed)
            dead_letters = [one for one in settlements if one.dead_letter.headers]
            if dead_letters:
                rule = self._admission.reply_rule.of_settlements
                acks = pb.AckRequest(topic=topic, settlements=dead_letters)
                await self._admission.authorize(ticket, acks, rule)
            yield request
