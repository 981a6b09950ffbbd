"""Implements ListTopics and ListSubscriptions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from node.api.admin.ranking import Ranked, Ranking, size_by_name
from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.listing import escaped_prefix, scan_names, scan_topics
from node.store.metadata.listing_pages import Page
from node.store.metadata.public_rows import described_topic, subscription_info
from node.store.metadata.shared.model import SharedRows
from node.store.metadata.topics.model import Subscription, Topic, is_short_name, namespace_of
from node.store.metadata.topics.name_search import NameSearch
from quorumq.v1 import admin_pb2 as pb

_NAMESPACES_MAX = 64  # With more namespaces, one scan of all names replaces a lookup in each.
# A subscription's key in a page is its topic's name, this separator, and its own name. The
# separator sorts before every character of a name, so the keys are in the order of the topics.
_SEPARATOR = "\0"

_ListedSubscription = tuple[Topic, Subscription]


class AdminListings:
    """Lists the topics and subscriptions that the caller may describe.

    A listing scans the catalog by name, and passes each row to a `select` function, which yields
    the (key, item) pairs that belong in the page. If the request has an `order`, such as by size,
    Ranking then replaces that page with the highest entries. A ranked list has only one page.
    """

    def __init__(self, access: CatalogAccess, ranking: Ranking, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        self._ranking = ranking
        self._access = access
        self._catalog = access.catalog

    async def list_topics(self, request: pb.ListTopicsRequest, call: Call) -> pb.ListTopicsResponse:
        namespace = request.namespace if request.HasField("namespace") else None
        if namespace is not None and not is_short_name(namespace):
            raise RequestRefused(
                "BAD_NAME", f"{namespace!r} is not a namespace: 1 to 200 characters of A-Za-z0-9._-"
            )
        await self._access.fresh(Deadline.of(call))
        catalog = self._catalog
        search = NameSearch(request.name_contains)
        prefix = request.name_prefix
        if not is_short_name(prefix):  # Only the escaped names of other protocols can match.
            prefix = escaped_prefix(prefix)
        page = Page[Topic](catalog, size_by_name(request), request.page_token)

        def is_wanted(name: str) -> bool:
            its_namespace, _, short_name = name.partition("/")
            if namespace not in (None, its_namespace) or not short_name.startswith(prefix):
                return False
            return search.matches_stored(name) and call.may_list(name)

        def select(name: str) -> Iterator[tuple[str, Topic]]:
            topic = catalog.topic_by_name(name) if is_wanted(name) else None
            if topic is not None:
                page.count_row()
                if topic.is_shared or request.placement != pb.PLACEMENT_SHARED:
                    yield name, topic

        scan = scan_names(
            catalog,
            self._prefixes(namespace, prefix),
            page.start,
            with_shared=request.placement != pb.PLACEMENT_DEDICATED,
        )
        await page.fill(scan, select)
        topics, token = page.result()
        if request.order:
            listed = [Ranked(topic.name) for topic in topics]
            ranked = await self._ranking.page(request, listed, lambda one: select(one.topic), call)
            topics = [topic for _, topic in ranked]
            token = ""
        infos = (described_topic(catalog, topic) for topic in topics)
        return pb.ListTopicsResponse(topics=infos, next_page_token=token)

    def _prefixes(self, namespace: str | None, prefix: str) -> list[str]:
        """Returns the prefixes of the full names to scan."""
        if namespace is not None:
            return [f"{namespace}/{prefix}"]
        if not prefix:
            return [""]
        namespaces = {namespace_of(topic.name) for topic in self._catalog.topics()}
        namespaces.update(self._catalog.shared.namespaces())
        if len(namespaces) > _NAMESPACES_MAX:
            return [""]
        return [f"{one}/{prefix}" for one in sorted(namespaces)]

    async def list_subscriptions(
        self, request: pb.ListSubscriptionsRequest, call: Call
    ) -> pb.ListSubscriptionsResponse:
        catalog = self._catalog
        deadline = Deadline.of(call)
        search = NameSearch(request.name_contains)
        only_topic = None
        if request.topic:
            only_topic = await self._access.topic(request.topic, None, deadline)
        else:
            await self._access.fresh(deadline)
        page = Page[_ListedSubscription](catalog, size_by_name(request), request.page_token)
        # The previous page may have ended within a topic, and the scan resumes after that topic.
        resumed_name = page.after.partition(_SEPARATOR)[0]
        first_topic = only_topic or catalog.topic_by_name(resumed_name)

        def matching(
            topic: Topic, rows: Iterable[Subscription]
        ) -> Iterator[tuple[str, _ListedSubscription]]:
            topic_has_text = search.matches_stored(topic.name)
            for row in rows:
                has_text = topic_has_text or search.matches_stored(row.name)
                if has_text and not row.is_placeholder and call.may_list(topic.name, row.name):
                    yield f"{topic.name}{_SEPARATOR}{row.name}", (topic, row)

        def select(rows: SharedRows) -> Iterator[tuple[str, _ListedSubscription]]:
            page.count_row()
            return matching(rows.topic, rows.subscriptions)

        def select_ranked(candidate: Ranked) -> list[_ListedSubscription]:
            topic = catalog.topic_by_name(candidate.topic)
            if topic is None or (first_topic is not None and topic.number != first_topic.number):
                return []
            row = catalog.subscription_by_name(topic.number, candidate.subscription)
            return [item for _, item in matching(topic, [row] if row else [])]

        if first_topic:
            page.add(matching(first_topic, catalog.subscriptions_of(first_topic.number)))
        if not request.topic:
            await page.fill(scan_topics(catalog, "", page.start), select)
        chosen, token = page.result()
        if request.order:
            listed = [Ranked(topic.name, row.name) for topic, row in chosen]
            chosen = await self._ranking.page(request, listed, select_ranked, call)
            token = ""
        now_ms = self._wall_ms()
        return pb.ListSubscriptionsResponse(
            subscriptions=[subscription_info(catalog, topic, row, now_ms) for topic, row in chosen],
            next_page_token=token,
        )
