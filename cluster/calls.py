"""Unary calls between nodes, with protobuf bodies and one table of the methods that a node serves.

VERSION = peer_method("controller.version", Empty, pb.CatalogVersion)
calls.serve(VERSION, self._version)                  # async def _version(request) -> response
await calls.ask(node_id, VERSION, Empty(), timeout_s=3.0)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import DecodeError, Message

from cluster.interfaces import PeerError, Transport


@dataclass(frozen=True, slots=True)
class PeerMethod[Q, R]:
    """A method and its codecs. `name` has the form `module.verb`. The decoders raise ValueError or
    DecodeError."""

    name: str
    encode_request: Callable[[Q], bytes]
    decode_request: Callable[[bytes], Q]
    encode_response: Callable[[R], bytes]
    decode_response: Callable[[bytes], R]


def peer_method[M: Message, N: Message](
    name: str, request: type[M], response: type[N]
) -> PeerMethod[M, N]:
    """Returns a method whose request and response are generated protobuf messages."""
    return PeerMethod(
        name,
        request.SerializeToString,
        request.FromString,
        response.SerializeToString,
        response.FromString,
    )


class PeerCalls:
    """Makes and serves the unary peer calls of one node."""

    def __init__(self, node_id: int, transport: Transport) -> None:
        self._node_id = node_id
        self._transport = transport
        self._served: dict[str, tuple[PeerMethod[Any, Any], Callable[[Any], Awaitable[Any]]]] = {}

    def serve[Q, R](self, method: PeerMethod[Q, R], function: Callable[[Q], Awaitable[R]]) -> None:
        """Serves `method` with `function`, which raises PeerError to reject a request."""
        assert method.name not in self._served, f"{method.name} is served twice"
        self._served[method.name] = method, function

    async def ask[Q, R](
        self,
        node_id: int,
        method: PeerMethod[Q, R],
        request: Q,
        *,
        timeout_s: float,
        endpoint: str = "",
    ) -> R:
        """Calls a node and returns its response. Raises PeerError.

        To call a node whose id is unknown, pass 0 and its `endpoint`.
        """
        answer = await self._transport.call(
            node_id,
            method.name,
            method.encode_request(request),
            timeout_ms=max(1, int(timeout_s * 1000)),
            endpoint=endpoint,
        )
        try:
            return method.decode_response(answer)
        except (ValueError, DecodeError) as error:
            raise PeerError("CORRUPT", f"no answer to {method.name}: {error}") from error

    async def ask_member[Q, R](
        self, node_id: int, method: PeerMethod[Q, R], request: Q, timeout_s: float
    ) -> R:
        """Works like `ask`, but also accepts this node, which answers without a timeout."""
        if node_id != self._node_id:
            return await self.ask(node_id, method, request, timeout_s=timeout_s)
        function: Callable[[Q], Awaitable[R]] = self._served[method.name][1]
        return await function(request)

    async def try_ask[Q, R](
        self, node_id: int, method: PeerMethod[Q, R], request: Q, timeout_s: float
    ) -> R | None:
        """Works like `ask_member`, but returns None instead of raising PeerError."""
        try:
            return await self.ask_member(node_id, method, request, timeout_s)
        except PeerError:
            return None

    async def answer(self, name: str, request: bytes) -> bytes:
        """Dispatches a request from another node. Raises PeerError."""
        if name not in self._served:
            raise PeerError("UNIMPLEMENTED", f"this node does not know the method {name}")
        method, function = self._served[name]
        try:
            decoded = method.decode_request(request)
        except (ValueError, DecodeError) as error:
            raise PeerError("BAD_REQUEST", f"no request of {name}: {error}") from error
        return method.encode_response(await function(decoded))
