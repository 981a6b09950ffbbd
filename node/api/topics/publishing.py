"""Admits produced batches: rights, producer ownership, reply topics and quotas."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.producers import ProducerOwnership
from node.api.access.rules import PRODUCE, AccessRule
from node.api.access.ticket import Ticket
from node.api.admin.connections.calls import ClientActivity
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action
from node.api.auth.quotas import Traffic
from node.api.context import DEFAULT_NAMESPACE, RequestContext
from node.base.records.batches import batch_of
from node.base.records.ingest import BYTES_LIMIT
from node.base.rpc.call import HOLD_S, Send
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.log.produce.flow_control import REQUEST_BYTES, PublishWindow
from node.log.produce.producers import ProducerService
from node.log.produce.publications import PublishedRecord as Published
from node.log.produce.publisher import BatchingPublisher
from node.log.produce.service import ProduceService
from node.log.produce.unary import UnaryProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1.admin_pb2 import KeyHash
from quorumq.v1.records_pb2 import Record

__all__ = ["REQUEST_BYTES", "PublishApi", "Published"]


@dataclass(eq=False, repr=False)
class PublishApi:
    """Opens producers and stores their records."""

    _service: ProduceService
    _unary: UnaryProduce
    _publisher: BatchingPublisher
    _producers: ProducerService
    _admission: Admission
    _usage: NamespaceUsage

    def __post_init__(self) -> None:
        self._quotas = self._admission.quotas
        ownership = ProducerOwnership(self._producers, self._admission)
        on_topics = AccessRule(Action.PRODUCE, "topics", is_for_sending=True)
        self.open_producer = self._admission.query(
            "OpenProducer", ownership.open, on_topics, AccessRule(None, "name"), ownership.name_rule
        )
        self._rules = PRODUCE, ownership.identity_rule
        self.leaders = self._service.node.flow.leaders

    def new_window(self, client: ClientActivity) -> PublishWindow:
        """Returns the flow control of a connection or stream that pipelines its requests."""
        return PublishWindow(self._service.node.flow, client.net_published)

    async def publish_batch(
        self,
        received: ReceivedProduce,
        context: RequestContext,
        *,
        choose_hash: Callable[[str], Awaitable[KeyHash]] | None = None,
    ) -> wire.ProduceResponse:
        """Stores one batch, and returns when it is durable on a majority of the replicas.

        `choose_hash` gets the topic's name once the caller is authorized. Its result applies to
        the keys if the topic sets no hash.
        """
        with AS_REFUSALS, await self._admission.admit("Produce", context) as ticket:
            if self._admission.is_enabled:
                self._quotas.check(context.principal, Traffic.PRODUCE)
                self._quotas.charge(context.principal, Traffic.PRODUCE, _size(received))
            if (checks := self._admit(ticket, received)) is not None:
                await checks
            if choose_hash is not None:
                received = received._replace(key_hash=await choose_hash(received.request.topic))
            response = await self._unary.produce(received, context)
            context.client.stored(response)
            return response

    async def publish(
        self,
        topic: str,
        records: Sequence[Record],
        context: RequestContext,
        *,
        topic_id: str | None = None,
    ) -> list[Published | RequestRefused]:
        """Stores an adapter's records in shared batches, and returns one result for each.

        The records keep their order within each partition. The call raises RequestRefused only if
        it accepts none of them, for example because of the caller's rights or quotas.
        """
        with AS_REFUSALS, await self._admission.admit("Produce", context) as ticket:
            topic = context.qualify(topic)
            encoded = [record.SerializeToString() for record in records]
            if context.authorizer is not None:
                batch = batch_of(encoded)
                self._quotas.check(context.principal, Traffic.PRODUCE)
                self._quotas.charge(context.principal, Traffic.PRODUCE, len(batch))
                await self._admission.authorize(ticket, wire.ProduceRequest(topic=topic), PRODUCE)
                await self._admission.authorize_replies(ticket, topic, batch)
            self._usage.check(topic)
            context.client.published += len(records)
            return await self._publisher.publish(topic, topic_id, records, encoded, context)

    async def publish_stream(
        self,
        requests: AsyncIterator[ReceivedProduce],
        send: Send[wire.ProduceStreamResponse],
        context: RequestContext,
    ) -> None:
        """Stores pipelined batches in order. A batch that fails has the error in its response.

        If the stream is revoked or throttled, the batches that it has accepted are still answered.
        """
        with AS_REFUSALS, await self._admission.admit("ProduceStream", context) as ticket:
            if self._admission.is_enabled:
                requests = self._paced(requests, ticket)
            send = partial(_send_counted, send, context.client)
            admit = partial(self._admit, ticket)
            user = context.restricted_user
            window = self.new_window(context.client)
            await self._service.produce_stream(
                requests, send, admit=admit, user=user, window=window
            )

    def _admit(self, ticket: Ticket, received: ReceivedProduce) -> Awaitable[None] | None:
        """Checks one request. Raises RequestRefused.

        Checking rights or resolving a namespace may have to wait, so the caller must await the
        result unless it is None. Other requests are spared the cost of a coroutine.
        """
        context = ticket.context
        request = received.request
        context.client.received_bytes += _size(received)
        if request.producer.sequence_rules:  # To clients, this is an unknown field.
            request.producer.sequence_rules = 0
        if context.authorizer is not None or context.namespace != DEFAULT_NAMESPACE:
            return self._authorize(ticket, received)
        self._usage.check(context.qualify(request.topic))
        return None

    async def _authorize(self, ticket: Ticket, received: ReceivedProduce) -> None:
        """Checks the rights to the topic, the producer and the reply topics, and the namespace's
        storage quota."""
        await self._admission.authorize(ticket, received.request, *self._rules)
        if ticket.context.authorizer is not None:
            batch = received.batch or b""
            await self._service.resolver.check_size(batch, BYTES_LIMIT)
            with AS_REFUSALS:
                await self._admission.authorize_replies(ticket, received.request.topic, batch)
        self._usage.check(ticket.context.qualify(received.request.topic))

    async def _paced(
        self, requests: AsyncIterator[ReceivedProduce], ticket: Ticket
    ) -> AsyncIterator[ReceivedProduce]:
        """Pauses a stream that exceeds its quota. Rejecting a batch instead would make all later
        batches fail their sequence check.

        After HOLD_S of consecutive pauses the stream ends with THROTTLED, before the client
        concludes that the node hangs.
        """
        principal = ticket.context.principal
        paused_s = 0.0  # since the last request that needed no pause
        read = partial(anext, aiter(requests), None)
        while (received := await ticket.guard(read)) is not None:
            self._quotas.check(principal, Traffic.PRODUCE, wait_s_max=max(0.0, HOLD_S - paused_s))
            paused_before_s = paused_s
            for step_s in self._quotas.pauses(principal, Traffic.PRODUCE, _size(received)):
                await ticket.sleep(step_s)
                paused_s += step_s
            if paused_s == paused_before_s:
                paused_s = 0.0
            yield received
            del received  # An idle stream would keep it.


def _send_counted(
    send: Send[wire.ProduceStreamResponse],
    client: ClientActivity,
    response: wire.ProduceStreamResponse,
) -> Awaitable[None]:
    client.stored(response.produced)
    return send(response)


def _size(received: ReceivedProduce) -> int:
    return len(received.batch or b"")
