"""Holds the services and the identity that a `Client` shares with its sender and subscriptions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

from cluster.tasks import TaskGroup, TaskGroupClosing
from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.exchanges.publishing import PATIENCE_S
from node.api.queues.named_queues import QueueOwner
from node.base.background.timing import RETRY_S, retry
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.errors import error_of


@dataclass(frozen=True, slots=True)
class ClientParts:
    """Describes a connection that has logged in. `owner` holds its queues in memory."""

    api: BrokerApi
    tasks: TaskGroup
    connection_id: str
    namespace: str
    new_context: Callable[[], RequestContext]
    owner: QueueOwner
    random_bytes: Callable[[int], bytes]

    def start[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T] | None:
        """Returns None if the server is closing. The work must not raise."""
        try:
            return self.tasks.start(work, name=name)
        except TaskGroupClosing:
            return None

    async def retrying[T](self, call: Callable[[RequestContext], Awaitable[T]]) -> T:
        """Repeats an idempotent call during an election, since these clients would not."""

        def may_retry(refused: RequestRefused) -> bool:
            is_over = self.owner.is_closed or refused.reason == "NODE_DRAINING"
            return refused.is_temporary and not is_over

        return await retry(
            lambda: call(self.new_context()),
            Deadline(PATIENCE_S),
            on=RequestRefused,
            when=may_retry,
            pause_s=lambda refused, _: max(RETRY_S, refused.error.retry_after_ms / 1000),
        )

    async def pages[T](
        self, list_page: Callable[[Any, RequestContext], Awaitable[T]], request: Any
    ) -> AsyncIterator[T]:
        """Yields each page of a listing. It modifies the request's page token."""
        while True:
            page: Any = await self.retrying(partial(list_page, request))
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token


@contextmanager
def as_errors() -> Iterator[None]:
    try:
        yield
    except RequestRefused as refused:
        raise error_of(refused) from None
