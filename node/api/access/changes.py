"""Admits and audits changes whose arguments and results are not protobuf messages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from node.api.access.admission import Admission
from node.api.access.rules import missing_right
from node.api.auth.permissions import Permission
from node.api.context import RequestContext

T = TypeVar("T")


async def admitted_change(
    admission: Admission,
    operation: str,
    context: RequestContext,
    *,
    audited: Message,
    needs: Callable[[], Iterable[Permission]],
    run: Callable[[], Awaitable[T]],
) -> T:
    """Returns the result of `run`. The audit log shows `audited` as the request."""
    results: list[T] = []

    async def serve(_request: Message, _context: RequestContext) -> Empty:
        results.append(await run())
        return Empty()

    await admission.change(operation, serve, lambda _request, _context: needs())(audited, context)
    return results[0]


def require(context: RequestContext, permissions: Iterable[Permission]) -> None:
    """Checks the rights that depend on catalog rows, which may have changed since admission."""
    for permission in permissions:
        if not context.has(permission):
            raise missing_right(context, permission)
