"""Chooses the queues of one page of ListQueues.

Pages are sorted by name. The catalog's index is sorted by *key* (namespace and escaped name), so
each page must scan all keys. With more than SURVEYED_MAX shared topics that is too slow, and pages
are in key order. The first page chooses the order, and the form of its token tells the later pages.

Exclusive queues have no rows in that index, and are merged in from their own directory.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from node.api.access.queue_rights import queue_right
from node.api.admin.ranking import Ranked, Ranking, size_by_name
from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused, bad_request
from node.base.rpc.paging import after_of, page_size, token_of
from node.base.work.pace import paced
from node.messaging.queues.handle import QueueHandle
from node.messaging.queues.service import NamedQueues
from node.store.metadata import survey
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.listing import NAMES_PER_TURN, key_prefixes, scan_queue_keys
from node.store.metadata.listing_pages import Page
from node.store.metadata.topics.model import namespace_of
from node.store.metadata.topics.name_search import NameSearch
from node.store.metadata.topics.names import escape, unescape
from quorumq.v1 import queues_pb2 as pb

# A listing that began in name order can continue up to this multiple of SURVEYED_MAX.
_GROWTH_MAX = 4
_SEPARATOR = "\0"  # between namespace and name in a sort name; no key contains it


class QueueListing:
    """Serves one request. It raises RequestRefused."""

    def __init__(
        self,
        queues: NamedQueues,
        catalog: TopicCatalog,
        request: pb.ListQueuesRequest,
        context: RequestContext,
    ) -> None:
        self._queues = queues
        self._catalog = catalog
        self._request = request
        self._context = context
        namespace = None if request.all_namespaces else context.resolve_namespace(request.namespace)
        self._namespace = namespace
        self._prefixes = [""] if namespace is None else key_prefixes(namespace, request.prefix)
        self._names = set(request.names)
        self._search = NameSearch(request.name_contains)

    async def page(self) -> tuple[list[QueueHandle], str]:
        """Returns the queues that the caller may describe, and the token of the next page."""
        after = after_of(self._request.page_token) or ""
        shared = self._catalog.shared
        scope = self._namespace
        shared_topics = shared.counters.topics if scope is None else shared.count_in(scope)
        begins_by_name = not after and shared_topics <= survey.SURVEYED_MAX
        if self._names or begins_by_name:
            return await self._by_name(after)
        continues_by_name = _SEPARATOR in after
        if not continues_by_name:
            return await self._by_key()
        if shared_topics > _GROWTH_MAX * survey.SURVEYED_MAX:
            raise bad_request("page_token", "too many queues were created since; list them anew")
        return await self._by_name(after)

    async def ranked(self, ranking: Ranking) -> list[QueueHandle]:
        """Returns the top-ranked queues. Exclusive queues have no statistics, and come last."""
        directory = self._queues.declarations.directory
        listed: list[Ranked] = []
        exclusive: list[QueueHandle] = []
        by_name, _ = await self.page()
        async for queue in paced(by_name):
            if (row := directory.get(queue.key)) is not None:
                listed.append(Ranked(row.topic, row.subscription))
            else:
                exclusive.append(queue)

        def select(candidate: Ranked) -> Iterator[QueueHandle]:
            """Yields the queue that a ranked subscription stores, if it belongs in the list."""
            for stored in directory.of_topic(candidate.topic):
                if stored.subscription != candidate.subscription:
                    continue
                key = stored.key
                is_wanted = self._namespace in (None, namespace_of(key)) and self._is_wanted(key)
                queue = self._visible(key) if is_wanted else None
                if queue:
                    yield queue

        found = await ranking.page(self._request, listed, select, self._context)
        return (found + exclusive)[: page_size(self._request.page_size)]

    async def _by_name(self, after: str) -> tuple[list[QueueHandle], str]:
        """Sorts all candidates, and returns the page that follows the sort name `after`."""
        size = page_size(size_by_name(self._request))
        key_by_sort_name = dict[str, str]()
        keys = (
            paced(self._named_keys())
            if self._names
            else scan_queue_keys(self._catalog, self._prefixes, per_turn=NAMES_PER_TURN)
        )
        async for key in keys:
            key_by_sort_name[self._sort_name(key)] = key
        key_by_sort_name.update((self._sort_name(key), key) for key in self._exclusive_keys())
        later = sorted(sort_name for sort_name in key_by_sort_name if sort_name > after)
        chosen = list[QueueHandle]()
        async for sort_name in paced(later):
            key = key_by_sort_name[sort_name]
            queue = self._visible(key) if self._is_wanted(key) else None
            if queue:
                if len(chosen) == size:
                    return chosen, token_of(self._sort_name(chosen[-1].key))
                chosen.append(queue)
        return chosen, ""

    async def _by_key(self) -> tuple[list[QueueHandle], str]:
        page = Page[QueueHandle](
            self._catalog, size_by_name(self._request), self._request.page_token
        )

        def select(key: str) -> Iterator[tuple[str, QueueHandle]]:
            if self._is_wanted(key):
                page.count_row()
                if (queue := self._visible(key)) is not None:
                    yield key, queue

        exclusive = self._exclusive_keys()
        scan = scan_queue_keys(
            self._catalog, self._prefixes, page.start, others=exclusive, per_turn=NAMES_PER_TURN
        )
        await page.fill(scan, select)
        return page.result()

    def _named_keys(self) -> Iterator[str]:
        """Yields every key that the requested names can have, whether or not its queue exists."""
        catalog = self._catalog
        namespaces = {self._namespace}
        if self._namespace is None:
            namespaces = {namespace_of(topic.name) for topic in catalog.topics()}
            namespaces.update(catalog.shared.namespaces())
        for name in self._request.names:
            with suppress(RequestRefused):  # No queue can have this name.
                yield from (f"{namespace}/{escape(name)}" for namespace in namespaces)

    def _exclusive_keys(self) -> list[str]:
        keys = (target.key for target in self._queues.transient.directory.all())
        return sorted(key for key in keys if self._namespace in (None, namespace_of(key)))

    def _name(self, key: str) -> str:
        """Returns a queue's name. Only a hashed key, which cannot be unescaped, needs a lookup."""
        if (name := unescape(key.partition("/")[2])) is not None:
            return name
        queue = self._queues.known(key)
        return queue.name if queue else ""

    def _sort_name(self, key: str) -> str:
        return f"{namespace_of(key)}{_SEPARATOR}{self._name(key)}"

    def _is_wanted(self, key: str) -> bool:
        name = self._name(key)
        if not name.startswith(self._request.prefix):
            return False
        if self._names and name not in self._names:
            return False
        return self._search.matches(namespace_of(key), name)

    def _visible(self, key: str) -> QueueHandle | None:
        queue = self._queues.known(key)
        context = self._context
        is_visible = queue and context.has(queue_right(Action.DESCRIBE, key, queue, context))
        return queue if is_visible else None
