"""Defines what an endpoint receives, returns and declares."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import Any

from aiohttp import web

from node.api.auth.credentials import Credentials
from node.api.context import RequestContext
from node.protocols.http.json_input import JsonObject, as_text
from node.protocols.http.transfers import BodyTransfer

PREFIX = "/api/v1"
# A proxy that removes a path prefix also decodes the slash in `namespace%2Fname`.
TOPIC_PATH = "/topics/{topic:[^/]+(?:/[^/]+)?}"
BODY_BYTES_MAX = 2 << 20
# Converting this much between JSON and protobuf takes a few milliseconds at worst.
_INLINE_BYTES_MAX = 8 << 10


@dataclass(slots=True)
class Exchange:
    """Holds one API request, whose body has been received and parsed."""

    request: web.Request
    context: RequestContext
    transfer: BodyTransfer
    executor: Executor
    body: JsonObject = field(default_factory=dict)
    body_bytes: int = 0
    # This is called if the response certainly did not reach the client.
    on_undelivered: Callable[[], None] | None = None

    @property
    def topic(self) -> str:
        """The topic in a TOPIC_PATH. A colon may stand for its slash, because proxies and browsers
        would remove a namespace or a name that is `.` or `..` from the path."""
        return as_text(self.request.match_info["topic"], "topic").replace(":", "/", 1)

    async def convert[T](self, size: int, work: Callable[[], T]) -> T:
        """Runs a conversion of `size` bytes, in a thread if it would hold up the event loop."""
        if size <= _INLINE_BYTES_MAX:
            return work()
        return await asyncio.get_running_loop().run_in_executor(self.executor, work)


@dataclass(frozen=True, slots=True)
class JsonReply:
    """Describes a response. `render` builds its document from about `size` bytes of messages.

    If it returns None, the response has no body.
    """

    render: Callable[[], Any]
    size: int = 0
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class JsonEndpoint:
    """Routes a method and a path below PREFIX. `operation` names it in metrics and audit logs."""

    method: str
    path: str
    operation: str
    handle: Callable[[Exchange], Awaitable[JsonReply]]
    body_bytes_max: int = BODY_BYTES_MAX
    is_public: bool = False  # The handler is called without authentication.
    is_guarded: bool = True  # Requests from other origins are rejected.
    # This reinterprets the Authorization header.
    credentials: Callable[[Credentials | None], Credentials | None] | None = None
