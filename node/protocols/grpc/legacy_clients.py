"""Serves the legacy Python client library, of commit b8c6abc, whose protobuf messages differ.

Six of the methods that the library calls changed on the wire. Read, ListOffsets, Commit and
GetPositions are recognized and translated. ProduceStream requests are identical in all versions, so
they get responses that every version can read. An ambiguous CreateSubscription is rejected.
GetMetadata is adapted for all releases of the library that do not expect topics to grow.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from node.base.rpc.call import Handler
from node.base.rpc.errors import bad_request, ignoring
from node.base.rpc.produce_request import ReceivedProduce
from node.protocols.grpc import legacy_messages as messages
from node.protocols.grpc.origins import GrpcCall
from node.v1 import legacy_pb2 as legacy
from node.v1 import wire_pb2 as wire
from quorumq import methods
from quorumq.channel import CLUSTER_ID_HEADER
from quorumq.v1 import admin_pb2
from quorumq.v1 import messaging_pb2 as pb

_SUBSCRIPTION_ID = re.compile(r"s[0-9a-f]+-")
_AMBIGUOUS_START = (
    "is ambiguous: the client library of commit b8c6abc sends 'earliest' and 'latest' the way"
    " later versions send offset 1 and time 1. Upgrade the library, start at another time, or"
    " create the subscription with `quorumq subscription create`"
)


def with_legacy_clients(handlers: Mapping[str, Handler]) -> dict[str, Handler]:
    """Returns the handlers by path, with the affected ones wrapped."""
    service = _LegacyService(handlers)
    wrapped = dict(handlers)
    # The path, the request decoder and the function. None keeps that of the original handler.
    overrides: list[tuple[str, Callable[[bytes], Any] | None, Callable[..., Any] | None]] = [
        (methods.READ.path, messages.decode_read, service.read),
        (methods.LIST_OFFSETS.path, messages.decode_list_offsets, None),
        (methods.COMMIT.path, messages.decode_commit, service.commit),
        (methods.GET_POSITIONS.path, messages.decode_get_positions, service.get_positions),
        (methods.CREATE_SUBSCRIPTION.path, None, service.create_subscription),
        (methods.GET_METADATA.path, None, service.get_metadata),
        (methods.PRODUCE_STREAM.path, None, service.produce_stream),
    ]
    for path, decode, function in overrides:
        if (handler := handlers.get(path)) is not None:
            method = replace(handler.method, decode_request=decode or handler.method.decode_request)
            wrapped[path] = replace(handler, method=method, function=function or handler.function)
    return wrapped


def _may_be_legacy(context: GrpcCall) -> bool:
    """The legacy library uses grpc.aio with its default user agent, and sends no cluster id."""
    headers = {name: value for name, value in context.invocation_metadata() or ()}
    return _is_asyncio(context) and CLUSTER_ID_HEADER not in headers


def _is_asyncio(context: GrpcCall) -> bool:
    headers = {name: value for name, value in context.invocation_metadata() or ()}
    return str(headers.get("user-agent")).startswith("grpc-python-asyncio/")


class _LegacyService:
    """Handles the cases that depend on the caller or that change responses."""

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self._functions = {path: handler.function for path, handler in handlers.items()}

    def read(self, request: pb.ReadRequest | legacy.LegacyReadRequest, context: GrpcCall) -> Any:
        if isinstance(request, legacy.LegacyReadRequest):
            return self._read_legacy(messages.read_request(request), context)
        return self._functions[methods.READ.path](request, context)

    async def _read_legacy(
        self, request: pb.ReadRequest, context: GrpcCall
    ) -> AsyncIterator[wire.ReadResponse]:
        async with aclosing(self._functions[methods.READ.path](request, context)) as responses:
            async for response in responses:
                yield messages.read_response(response)
                del response  # an idle stream would keep it in memory

    async def commit(self, request: pb.CommitRequest, context: GrpcCall) -> Any:
        # The legacy list of positions has the field number of today's `subscription_id`. Position 0
        # of partition 0 is an empty message, which therefore decodes as an empty id.
        has_empty_id = request.HasField("subscription_id") and not request.subscription_id
        if has_empty_id and request.topic_id and not request.positions and _may_be_legacy(context):
            request.ClearField("subscription_id")
            request.positions.add()
        return await self._functions[methods.COMMIT.path](request, context)

    async def get_positions(self, request: pb.GetPositionsRequest, context: GrpcCall) -> Any:
        # The legacy list of partitions has the field number of today's `subscription_id`.
        # Partitions 32 to 126 are printable bytes, and so decode as an id without an error.
        given = request.subscription_id
        is_list = given and given.isascii() and not _SUBSCRIPTION_ID.match(given)
        if is_list and not request.partitions and _may_be_legacy(context):
            request = messages.get_positions_request(request.SerializeToString())
        return await self._functions[methods.GET_POSITIONS.path](request, context)

    async def create_subscription(
        self, request: admin_pb2.CreateSubscriptionRequest, context: GrpcCall
    ) -> Any:
        old = legacy.LegacyStartPosition.FromString(request.start.SerializeToString())
        if old.HasField("time_ms"):
            request.start.CopyFrom(pb.StartPosition(time_ms=old.time_ms))
        elif await self._has_ambiguous_start(request, context):
            raise bad_request("start", _AMBIGUOUS_START)
        return await self._functions[methods.CREATE_SUBSCRIPTION.path](request, context)

    async def _has_ambiguous_start(
        self, request: admin_pb2.CreateSubscriptionRequest, context: GrpcCall
    ) -> bool:
        """The legacy `earliest` and `latest` decode as offset 1 and time 1."""
        return (
            1 in (request.start.offset, request.start.time_ms)
            and request.config.kind == admin_pb2.SUBSCRIPTION_KIND_STREAM  # b8c6abc had no queues
            and _may_be_legacy(context)
            and not await self._exists(request, context)  # a repeated request's start is unused
        )

    async def get_metadata(self, request: admin_pb2.GetMetadataRequest, context: GrpcCall) -> Any:
        """Hides the growth of topics from running clients of release 0.1.0.

        They fail on a newer slot map, and on the leader of a partition that they do not know. A
        client that starts after the growth accepts the map whatever its epoch is.
        """
        response = await self._functions[methods.GET_METADATA.path](request, context)
        for topic in response.topics:
            if topic.growths and not request.accept_growth and _is_asyncio(context):
                topic.partition_epoch = 0
                original_partitions = len(topic.growths[0].boundary_offsets)
                for added in topic.partitions[original_partitions:]:
                    added.ClearField("leader")
        return response

    async def _exists(
        self, request: admin_pb2.CreateSubscriptionRequest, context: GrpcCall
    ) -> bool:
        query = pb.GetPositionsRequest(
            topic=request.topic, subscription=request.name, partitions=[0]
        )
        with ignoring("SUBSCRIPTION_NOT_FOUND"):
            await self._functions[methods.GET_POSITIONS.path](query, context)
            return True
        return False

    async def produce_stream(
        self, requests: AsyncIterator[ReceivedProduce], context: GrpcCall
    ) -> None:
        produce = self._functions[methods.PRODUCE_STREAM.path]
        if _may_be_legacy(context):
            stream = _DualProduceStream(requests, context)
            await produce(stream, stream)
        else:
            await produce(requests, context)


class _DualProduceStream:
    """Stands in for both the requests and the context of a ProduceStream call, to send *dual*
    responses, which the legacy and the current library can both read.

    Responses are converted only if the stream begins the way the library begins it. This leaves
    most programs that use generated stubs with unchanged responses.
    """

    def __init__(self, requests: AsyncIterator[ReceivedProduce], context: GrpcCall) -> None:
        self._requests = requests
        self._context = context
        self._is_library: bool | None = None  # None until the first request

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def __aiter__(self) -> _DualProduceStream:
        return self

    async def __anext__(self) -> ReceivedProduce:
        received = await anext(self._requests)
        if self._is_library is None:
            first = received.request
            self._is_library = (
                first.request_id == 1
                and first.HasField("topic_id")
                and first.HasField("partition")
                and not first.HasField("partition_epoch")
            )
        return received

    async def write(self, response: wire.ProduceStreamResponse) -> None:
        if self._is_library:
            response = messages.dual_produce_response(response)
        await self._context.write(response)
