"""Serves the operations that return the URLs of queues."""

from __future__ import annotations

import base64
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from node.api.queues.calls import Queue
from node.protocols.sqs.call import SqsCall, integer, required
from node.protocols.sqs.errors import invalid, no_such_queue
from node.protocols.sqs.resolver import QueueOperations
from node.protocols.sqs.shapes import Parameters

PAGE_MAX = 1_000
_TOKEN_PREFIX = "after "


class QueueListings(QueueOperations):
    """Lists queues by name. A page token holds the last name, so any node can continue."""

    async def get_queue_url(self, call: SqsCall) -> Parameters:
        name = required(call.parameters, "QueueName")
        owner = call.parameters.get("QueueOwnerAWSAccountId") or self._resolver.account
        if problem := self._resolver.account_problem(owner):
            raise no_such_queue(problem)
        if await self._resolver.find(name, call) is None:
            raise no_such_queue()
        return {"QueueUrl": self._resolver.url(name, call)}

    async def list_queues(self, call: SqsCall) -> Parameters:
        visible = partial(self._resolver.visible, call, call.parameters.get("QueueNamePrefix", ""))
        page = await self._page("QueueUrls", visible, call)
        return page if page["QueueUrls"] else {}

    async def list_dead_letter_source_queues(self, call: SqsCall) -> Parameters:
        target = await self._resolver.queue_of(call)
        return await self._page("queueUrls", partial(self._resolver.sources_of, target, call), call)

    async def _page(
        self,
        member: str,
        list_after: Callable[[str, int], Awaitable[Sequence[Queue]]],
        call: SqsCall,
    ) -> Parameters:
        """Builds a page of URLs under `member`. `list_after` takes a queue name and a count."""
        size = integer(call.parameters, "MaxResults", 1, PAGE_MAX, PAGE_MAX)
        after = name_in(call.parameters.get("NextToken", ""))
        queues = sorted(await list_after(after, size + 1), key=lambda queue: queue.key)
        names = [queue.name for queue in queues]
        urls = [self._resolver.url(name, call) for name in sorted(names[:size])]
        page: Parameters = {member: urls}
        if len(names) > size and "MaxResults" in call.parameters:
            page["NextToken"] = token_after(names[size - 1])
        return page


def token_after(name: str) -> str:
    return base64.urlsafe_b64encode(f"{_TOKEN_PREFIX}{name}".encode()).decode()


def name_in(token: str) -> str:
    try:
        text = base64.urlsafe_b64decode(token).decode()
    except ValueError:
        text = ""
    if token and not text.startswith(_TOKEN_PREFIX):
        raise invalid("Invalid NextToken value.")
    return text.removeprefix(_TOKEN_PREFIX)
