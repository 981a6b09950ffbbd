"""The seam between this library and how bytes travel: methods, and the Channel that calls them.

The real one is GrpcChannel; tests have another, which leads straight to handlers on virtual time.
A Method carries its codecs, so that a node can forward with the same classes and its own messages
of the same wire form, or with bare bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, Self, runtime_checkable

import grpc

from quorumq.errors import Metadata, reported_error

# Request metadata that names the cluster a call is meant for.
CLUSTER_ID_HEADER = "quorumq-cluster-id"
MESSAGE_BYTES_MAX = 20 * 1024 * 1024  # a batch of 16 MiB and what stands around it


class WireMessage(Protocol):
    """What generated messages can do."""

    def SerializeToString(self) -> bytes: ...
    @classmethod
    def FromString(cls, data: bytes) -> Self: ...


class Kind(Enum):
    UNARY = "unary"
    SERVER_STREAM = "server stream"
    BIDI_STREAM = "bidi stream"


@dataclass(frozen=True, slots=True)
class Method[Q, R]:
    """One RPC. `path` is `/package.Service/Name`. `repeatable`: a request whose outcome is unknown
    may be sent again, because twice is the same as once."""

    path: str
    kind: Kind
    encode_request: Callable[[Q], bytes]
    decode_request: Callable[[bytes], Q]
    encode_response: Callable[[R], bytes]
    decode_response: Callable[[bytes], R]
    repeatable: bool = False


def method[M: WireMessage, N: WireMessage](
    path: str, kind: Kind, request: type[M], response: type[N], *, repeatable: bool = False
) -> Method[M, N]:
    """The Method of two generated messages."""
    return Method(
        path,
        kind,
        request.SerializeToString,
        request.FromString,
        response.SerializeToString,
        response.FromString,
        repeatable,
    )


class CallFailed(Exception):
    """How a call ended when not with its answer: a gRPC status. errors.from_status reads it."""

    def __init__(self, code: grpc.StatusCode, details: str, trailers: Metadata = ()) -> None:
        super().__init__(f"{code.name}: {details}")
        self.code = code
        self.details = details
        self.trailers = tuple(trailers)

    @property
    def is_refusal(self) -> bool:
        """Whether a node, and not a proxy, has turned the client away."""
        refuses = self.code in (grpc.StatusCode.ABORTED, grpc.StatusCode.UNAUTHENTICATED)
        return refuses and reported_error(self.details, self.trailers) is not None


class ResponseStream[R](Protocol):
    """The answers of a stream. Iterating raises CallFailed when it breaks; it ends when the server
    ended it well."""

    def __aiter__(self) -> Self: ...
    async def __anext__(self) -> R: ...
    def cancel(self) -> None:
        """End it at once. Whoever iterates sees CallFailed CANCELLED."""


class RequestStream[Q, R](ResponseStream[R], Protocol):
    """Both directions of a stream. One writer at a time."""

    async def write(self, request: Q) -> None:
        """Returns when the request was taken over, waiting while the transport has no room. Raises
        CallFailed."""

    async def done_writing(self) -> None: ...


class Channel(Protocol):
    """Calls to one endpoint. Every failure is a CallFailed."""

    @property
    def endpoint(self) -> str: ...

    async def ready(self, timeout_s: float) -> None:
        """Returns when connected. Raises CallFailed UNAVAILABLE when the attempt fails or the time
        is over: nothing was sent."""

    async def unary[Q, R](self, method: Method[Q, R], request: Q, *, timeout_s: float) -> R: ...
    def server_stream[Q, R](self, method: Method[Q, R], request: Q) -> ResponseStream[R]: ...
    def bidi_stream[Q, R](self, method: Method[Q, R]) -> RequestStream[Q, R]: ...
    async def close(self) -> None:
        """Ends all calls."""


@runtime_checkable
class HasH2Channel(Protocol):
    """A Channel may implement this to offer another one that costs less for each small message."""

    def h2_channel(self) -> Channel | None:
        """Returns a channel to the same endpoint, if one may be used. It closes with this one."""


ChannelFactory = Callable[[str], Channel]
