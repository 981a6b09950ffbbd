"""Determines where a gRPC call comes from."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from urllib.parse import unquote

import grpc.aio

from node.auth.credentials import Origin
from node.protocols.connection.trusted_proxies import TrustedProxies

GrpcCall = grpc.aio.ServicerContext[Any, Any]
OriginOf = Callable[[GrpcCall], Origin]


def direct_origin(call: GrpcCall) -> Origin:
    """Describes a connection that gRPC accepted itself.

    gRPC names its peer like `ipv4:127.0.0.1:50000` or `ipv6:%5B::1%5D:50000`.
    """
    peer = call.peer()
    host = unquote(peer.partition(":")[2].rpartition(":")[0]).strip("[]")
    return Origin(host=host, connection_id=peer)


def behind(proxies: TrustedProxies, connection_of: OriginOf) -> OriginOf:
    """Returns a function that also takes the header of trusted proxies into account."""

    def origin_of(call: GrpcCall) -> Origin:
        metadata = call.invocation_metadata() or ()
        values = (str(value) for name, value in metadata if name == proxies.header)
        return proxies.forwarded(connection_of(call), values)

    return origin_of if proxies else connection_of
