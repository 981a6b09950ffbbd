"""Maps each gRPC method to its call in the broker API."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from node.api.admin.connections.calls import ClientActivity
from node.api.auth.credentials import Credentials, parse_authorization
from node.api.auth.options import AuthMode
from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.rpc_calls import api_call
from node.base.rpc import backup_methods, feed_methods, provisioning_methods
from node.base.rpc import methods as opaque
from node.base.rpc.call import Handler
from node.protocols.grpc.ending import end_call
from node.protocols.grpc.origins import GrpcCall, OriginOf
from quorumq import methods
from quorumq.channel import Kind, Method

ClientOf = Callable[[GrpcCall], ClientActivity]
_Table = list[tuple[Method[Any, Any], Callable[..., Any]]]


def unlisted_client(_call: GrpcCall) -> ClientActivity:
    """Serves a transport without connections, such as the simulator's."""
    return ClientActivity()


def grpc_handlers(api: BrokerApi, origin_of: OriginOf, client_of: ClientOf) -> dict[str, Handler]:
    """Returns the handlers of the public services, by method path."""
    table = _messaging_calls(api) + _other_calls(api)
    context_of = partial(_context, origin_of, client_of)
    handlers = {method.path: _handler(method, function, context_of) for method, function in table}
    if api.callers.auth_mode is not AuthMode.REQUIRED:
        return handlers

    async def screen(operation: str, call: GrpcCall) -> None:
        """Keeps unknown callers from making the node buffer and decode their requests."""
        if not client_of(call).user:
            await api.callers.authenticate(operation, context_of(call))

    screened = {}
    for path, handler in handlers.items():
        _, _, operation = path.rpartition("/")
        screened[path] = replace(handler, screen=partial(screen, operation))
    return screened


def _messaging_calls(api: BrokerApi) -> _Table:
    """Returns the methods of MessagingService. The `opaque` ones leave record batches encoded."""
    return [
        (opaque.PRODUCE, api.publish),
        (opaque.PRODUCE_STREAM, api.publish_stream),
        (methods.OPEN_PRODUCER, api.open_producer),
        (opaque.READ, partial(api.fetch, evict=end_call)),
        (methods.COMMIT, api.commit),
        (methods.GET_POSITIONS, api.get_positions),
        (opaque.CONSUME, api.consume),
        (opaque.PULL, api.receive),
        (methods.ACK, api.settle),
    ]


def _other_calls(api: BrokerApi) -> _Table:
    """Returns the methods of all other public services, whose calls are found by their names."""
    table: _Table = []
    for module in (methods, backup_methods, feed_methods, provisioning_methods):
        for method in vars(module).values():
            if not isinstance(method, Method):
                continue
            if "MessagingService" not in method.path and "Internal" not in method.path:
                table.append((method, api_call(api, method.path)))
    return table


def _handler(
    method: Method[Any, Any],
    function: Callable[..., Any],
    context_of: Callable[[GrpcCall], RequestContext],
) -> Handler:
    """Adapts a call of the API, which takes a RequestContext in place of the gRPC call."""
    if method.kind is Kind.BIDI_STREAM:
        return Handler(
            method, lambda requests, call: function(requests, call.write, context_of(call))
        )
    return Handler(method, lambda request, call: function(request, context_of(call)))


def _context(origin_of: OriginOf, client_of: ClientOf, call: GrpcCall) -> RequestContext:
    remaining_s = call.time_remaining()
    return RequestContext(
        deadline=None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s,
        origin=lambda: origin_of(call),
        credentials=lambda: _credentials(call),
        client=client_of(call),
        is_call=True,
    )


def _credentials(call: GrpcCall) -> Credentials | None:
    for name, value in call.invocation_metadata() or ():
        if name == "authorization":
            return parse_authorization(str(value))
    return None
