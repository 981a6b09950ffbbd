"""Defines the messaging calls of the broker API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AbstractAsyncContextManager, aclosing
from functools import partial

from node.admin.service import AdminService
from node.api.admin import AdminApi
from node.api.admission import AS_REFUSALS, AccessRule, Admission
from node.api.context import RequestContext
from node.api.subscriber import Subscriber, open_subscriber
from node.auth.permissions import Action, Authorizer
from node.consume.service import ConsumeService
from node.produce.producers import ProducerService
from node.produce.service import ProduceService
from node.read.service import Evict, ReadService
from node.rpc.call import Send
from node.rpc.errors import bad_request
from node.rpc.produce_request import ReceivedProduce
from node.v1 import wire_pb2 as wire
from quorumq.v1 import messaging_pb2 as pb

_PRODUCE = AccessRule(Action.PRODUCE)
_READ = AccessRule(Action.CONSUME)
_CONSUME = AccessRule(Action.CONSUME, "topic", "subscription")


class BrokerApi:
    """Offers everything that a client can do, independently of any wire protocol.

    Requests and responses are the messages of messaging.proto, except that record batches are
    opaque bytes (see `node.api.records`). A call may modify the request that it is given.
    """

    def __init__(
        self,
        *,
        produce: ProduceService,
        producers: ProducerService,
        read: ReadService,
        consume: ConsumeService,
        admin: AdminService,
        authorizer: Authorizer | None,
    ) -> None:
        self._produce = produce
        self._read = read
        self._consume = consume
        self._admission = admission = Admission(authorizer)
        self.admin = AdminApi(admin, admission)
        self.open_producer = admission.unary(
            producers.open_producer, AccessRule(Action.PRODUCE, "topics"), AccessRule(None, "name")
        )
        self.receive = admission.unary(consume.pull, _CONSUME)
        self.commit = admission.unary(consume.positions.commit, _CONSUME)
        self.get_positions = admission.unary(
            consume.positions.get_positions, AccessRule(Action.DESCRIBE, "topic", "subscription")
        )

    async def publish(
        self, received: ReceivedProduce, context: RequestContext
    ) -> wire.ProduceResponse:
        """Stores one batch, and returns when it is durable on a majority of the replicas."""
        with AS_REFUSALS:
            self._admission.admit(received.request, context, _PRODUCE)
            return await self._produce.produce(received, context)

    async def publish_stream(
        self,
        requests: AsyncIterator[ReceivedProduce],
        send: Send[wire.ProduceStreamResponse],
        context: RequestContext,
    ) -> None:
        """Stores pipelined batches in order. A batch that fails has the error in its response."""
        with AS_REFUSALS:
            await self._produce.produce_stream(
                requests,
                send,
                admit=lambda request: self._admission.admit(request, context, _PRODUCE),
            )

    async def fetch(
        self,
        request: pb.ReadRequest,
        context: RequestContext,
        *,
        evict: Evict = asyncio.Task.cancel,
    ) -> AsyncGenerator[wire.ReadResponse, None]:
        """Reads a topic without a subscription.

        If the caller stops iterating while other readers wait for memory, `evict` is called with
        its task.
        """
        with AS_REFUSALS:
            self._admission.admit(request, context, _READ)
            async with aclosing(self._read.read(request, context, evict=evict)) as responses:
                async for response in responses:
                    yield response
                    del response  # An idle stream would keep the batch in memory.

    async def settle(self, request: pb.AckRequest, context: RequestContext) -> pb.AckResponse:
        """Acknowledges, releases, retries, dead-letters or extends leased records."""
        with AS_REFUSALS:
            await self._consume.resolve_receipts(request, context)
            self._admission.admit(request, context, _CONSUME)
            return await self._consume.ack(request, context)

    def subscribe(
        self, request: pb.OpenSession, context: RequestContext
    ) -> AbstractAsyncContextManager[Subscriber]:
        """Opens a consumer session that the broker keeps alive until the block is left."""
        return open_subscriber(request, partial(self.consume, context=context))

    async def consume(
        self,
        requests: AsyncIterator[pb.ConsumeRequest],
        send: Send[wire.ConsumeResponse],
        context: RequestContext,
    ) -> None:
        """Runs a consumer session for a client that sends its own heartbeats and can resume it."""
        with AS_REFUSALS:
            first = await anext(aiter(requests), None)
            if first is None or first.WhichOneof("command") != "open":
                raise bad_request("open", "must come first")
            self._admission.admit(first.open, context, _CONSUME)
            await self._consume.consume(first.open, requests, send, context)
