"""Gives the handlers of the management API their request, and helps them to call the broker."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from node.api.broker import BrokerApi
from node.api.context import RequestContext
from node.api.virtual_host_rules import TAG_LENGTH_MAX, TAGS_MAX
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.paging import PAGE_SIZE_MAX
from node.base.work.budget import WorkBudget
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.http import json_input
from node.protocols.http.errors import HttpRefused
from node.protocols.http.exchange import Exchange, JsonReply
from node.protocols.http.json_input import JsonObject
from node.protocols.http.server import HttpServer
from quorumq.errors import QuorumqError
from quorumq.v1.policies_pb2 import ListPoliciesRequest, Policy
from quorumq.v1.queues_pb2 import ListQueuesRequest, QueueInfo

ITEM_BYTES = 300  # This estimates the JSON of one list item.
QUEUES_MAX = 10_000


@dataclass(frozen=True, slots=True)
class ManagementCall:
    """Holds one request. `path` has the decoded values of its route's placeholders."""

    server: HttpServer
    exchange: Exchange
    path: Mapping[str, str]
    pattern_budget: WorkBudget  # The regular expressions of all requests share it.

    @property
    def api(self) -> BrokerApi:
        return self.server.node.api

    @property
    def context(self) -> RequestContext:
        return self.exchange.context

    @property
    def vhost_context(self) -> RequestContext:
        """Returns a context in which names refer to the path's virtual host."""
        return replace(self.context, namespace=self.namespace)

    @property
    def query(self) -> Mapping[str, str]:
        return self.exchange.request.query

    @property
    def namespace(self) -> str:
        """Returns the namespace of the path's virtual host, or an empty string if it has none."""
        return namespace_of(self.path["vhost"]) if "vhost" in self.path else ""

    @property
    def scope(self) -> dict[str, Any]:
        """Returns the fields that make a list request cover the path's virtual host, or all."""
        return {"namespace": self.namespace, "all_namespaces": not self.namespace}

    def is_set(self, parameter: str) -> bool:
        return self.query.get(parameter) == "true"

    def flag(self, field: str) -> bool:
        """Returns a field of the body. As in RabbitMQ, it may be a string and defaults to false."""
        value = self.exchange.body.get(field, False)
        if value in ("true", "false"):
            return bool(value == "true")
        return json_input.as_boolean(value, field)

    def text(self, field: str) -> str:
        return json_input.as_text(self.exchange.body.get(field, ""), field)

    def arguments(self) -> JsonObject:
        """Returns the body's arguments. Erlang and PHP write an empty table as an empty list."""
        arguments = self.exchange.body.get("arguments") or {}
        if not isinstance(arguments, dict):
            raise bad_request("arguments", "must be an object")
        # This rejects unpaired surrogates anywhere in the table.
        json_input.as_utf8(json.dumps(arguments, ensure_ascii=False), "arguments")
        return arguments

    async def all_pages(
        self, list_page: Callable[[Any, RequestContext], Awaitable[Any]], request: Any, field: str
    ) -> list[Any]:
        """Repeats a list call of the broker API, and collects `field` of its responses."""
        pages = self.pages(list_page, request)
        return [item async for page in pages for item in getattr(page, field)]

    async def pages(
        self, list_page: Callable[[Any, RequestContext], Awaitable[Any]], request: Any
    ) -> AsyncIterator[Any]:
        request.page_size = PAGE_SIZE_MAX
        while True:
            page = await list_page(request, self.context)
            yield page
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
            await asyncio.sleep(0)

    @property
    def has_many_queues(self) -> bool:
        """Returns whether the virtual hosts in scope have too many queues for one document."""
        return not self.api.queues.is_surveyed(self.namespace or None)

    async def queues(self, *, containing: str = "", with_counts: bool = False) -> list[QueueInfo]:
        """Returns the queues in scope.

        With `has_many_queues`, it returns only those whose names include `containing`, and raises
        RequestRefused QUOTA if that text is empty or matches too many.
        """
        request = ListQueuesRequest(with_counts=with_counts, **self.scope)
        if not self.has_many_queues:
            return await self.all_pages(self.api.queues.list_queues, request, "queues")
        request.name_contains = containing
        request.page_size = PAGE_SIZE_MAX
        found: list[QueueInfo] = []
        while containing and len(found) <= QUEUES_MAX:
            page = await self.api.queues.list_queues(request, self.context)
            found += page.queues
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token
        text = (
            f"there are more than {QUEUES_MAX} queues and streams: name a virtual host with fewer,"
            " search a paged list of queues by `name`, or use `quorumq queue list`"
        )
        raise RequestRefused("QUOTA", text, limit=("queues_per_document", QUEUES_MAX))

    async def policies(self) -> list[Policy]:
        """Returns the policies and operator policies in scope that the caller may see."""
        request = ListPoliciesRequest(**self.scope)
        return await self.all_pages(self.api.policies.list_policies, request, "policies")

    async def convert[T](self, count: int, work: Callable[[], T]) -> T:
        """Runs work on `count` items, in a thread if it would hold up the event loop."""
        return await self.exchange.convert(count * ITEM_BYTES, work)


Handler = Callable[[ManagementCall], Awaitable[JsonReply]]


def document(value: Any, *, status: int = 200) -> JsonReply:
    return JsonReply(lambda: value, status=status)


def no_content(*, is_created: bool = False, headers: dict[str, str] | None = None) -> JsonReply:
    return JsonReply(lambda: None, status=201 if is_created else 204, headers=headers or {})


def missing(text: str) -> HttpRefused:
    return HttpRefused(404, text)


def refusal_of(error: QuorumqError) -> RequestRefused:
    """Returns the refusal that a LocalClient has wrapped in an error of the client library."""
    cause = error.__cause__
    return cause if isinstance(cause, RequestRefused) else RequestRefused("BAD_REQUEST", str(error))


def tags_of(value: object) -> list[str]:
    """Takes the tags of a user or a virtual host, as a list or separated by commas."""
    listed = value.split(",", TAGS_MAX) if isinstance(value, str) else value or []
    given = json_input.as_array(listed, "tags", 0, TAGS_MAX)
    tags = [json_input.as_text(tag, "tags").strip() for tag in given]
    if any(len(tag) > TAG_LENGTH_MAX for tag in tags):
        raise bad_request("tags", f"a tag can have {TAG_LENGTH_MAX} characters")
    return [tag for tag in tags if tag]
