"""Determines where a gRPC call comes from."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc.aio

from node.api.auth.credentials import Origin
from node.protocols.connection.trusted_proxies import TrustedProxies
from node.protocols.grpc.sockets import address_of

GrpcCall = grpc.aio.ServicerContext[Any, Any]
OriginOf = Callable[[GrpcCall], Origin]


def direct_origin(call: GrpcCall) -> Origin:
    """Describes a connection that gRPC accepted itself."""
    peer = call.peer()
    return Origin(host=address_of(peer)[0], connection_id=peer, protocol="grpc")


def behind(proxies: TrustedProxies, connection_of: OriginOf) -> OriginOf:
    """Returns a function that also takes the header of trusted proxies into account."""

    def origin_of(call: GrpcCall) -> Origin:
        metadata = call.invocation_metadata() or ()
        values = (str(value) for name, value in metadata if name == proxies.header)
        return proxies.forwarded(connection_of(call), values)

    return origin_of if proxies else connection_of
