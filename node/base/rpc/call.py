"""Defines the handler of an RPC, the context that it gets, and its deadline.

A handler's function is the same behind gRPC (protocols/grpc), between nodes (peer_channel.py) and
in the simulator:

    unary           async def produce(request, call) -> response
    server stream   async def read(request, call) -> AsyncIterator[response]      (a generator)
    bidi stream     async def consume(requests, call): answers by `await call.write(response)`
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

from quorumq.channel import CallFailed, Method

# A node answers this long before the deadline, so that the caller gets its error instead of a
# timeout. A short deadline loses only a share of its length.
MARGIN_S_MAX = 0.05
MARGIN_SHARE = 0.2
# gRPC sends a timeout in few digits, and rounds up: 12 s arrive as 12.1 s, and 120 s as 121 s.
ROUNDED_SHARE = 0.01
ROUNDED_S_MAX = 1.0
HOLD_S = 10.0  # without a deadline


# Sends one response of a stream, and blocks while the receiver is behind.
type Send[R] = Callable[[R], Awaitable[None]]
StatusOf = Callable[[Exception], CallFailed]


@dataclass(frozen=True, slots=True)
class Handler:
    """Pairs a method with the function that serves it, whose signature depends on the method's
    kind.

    `screen` is given the call before its request is received, and may raise RequestRefused.
    """

    method: Method[Any, Any]
    function: Callable[..., Any]
    screen: Callable[[Any], Awaitable[None]] | None = None


class Call(Protocol):
    """Describes the part of a request's context that services need."""

    restricted_user: str  # The call counts toward this user's shares, unless it is empty.

    def time_remaining(self) -> float | None:
        """Returns the seconds until the caller's deadline, or None if it has none."""

    def client_host(self) -> str:
        """Returns the caller's address, or an empty string if it is unknown."""

    def may_list(self, topic: str | None, subscription: str | None = None) -> bool:
        """Returns whether a listing may show this resource. None stands for the cluster."""


class Deadline:
    """Holds the loop time by which a request must be answered."""

    __slots__ = ("at",)

    def __init__(self, within_s: float) -> None:
        self.at = asyncio.get_running_loop().time() + within_s

    @classmethod
    def of(
        cls, call: Call, *, wait_ms: int = 0, default: Callable[[float], Deadline] | None = None
    ) -> Deadline:
        """Returns the caller's deadline, less a margin for the answer. A call without one gets
        HOLD_S, plus the `wait_ms` that it asks for. `default` may make a later deadline of that."""
        remaining = call.time_remaining()
        if remaining is None:
            return (default or cls)(HOLD_S + wait_ms / 1000)
        rounded_s = min(ROUNDED_S_MAX, ROUNDED_SHARE * remaining)
        margin_s = min(MARGIN_S_MAX, MARGIN_SHARE * remaining)
        return cls(max(0.0, remaining - rounded_s - margin_s))

    def half(self) -> Deadline:
        """Returns the deadline for a step that must leave time for the rest of the request."""
        return Deadline(self.left_s() / 2)

    def left_s(self) -> float:
        return max(0.0, self.at - asyncio.get_running_loop().time())
