"""Lists the rows that a cluster once gave to the source of a mirror, which has since taken over.

Those that the source does not have were deleted there, or were created here too late to be copied.
They would come back to life at a failback, such as a token that was revoked in the meantime. The
same holds for the definitions that a promoted mirror of the same source has left here.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterator
from itertools import islice
from typing import Any

from node.base.work.steps import slices
from node.messaging.mirrors.feed.catalog import KEYS_MAX, SelectedRows, checked_selection
from node.messaging.mirrors.run import MirrorRun
from node.messaging.mirrors.standby.link import SourceLink
from node.store.metadata import kinds
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import shown
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.definitions import was_promoted_from
from node.store.metadata.mirrors.model import MirrorPhase
from node.store.metadata.mirrors.selection import Selection, selection_of
from node.store.metadata.mirrors.tables import COPIED, FORMER_MIRRORS
from node.store.metadata.topics.model import Topic
from node.v1 import mirror_feed_pb2 as own
from quorumq.methods import LIST_MIRRORS
from quorumq.v1 import mirrors_pb2 as pb

_NOT_COPYING = pb.MIRROR_STATE_PROMOTED, pb.MIRROR_STATE_OUTGOING, pb.MIRROR_STATE_HANDED_OVER


async def taken_over(run: MirrorRun, link: SourceLink) -> list[Selection]:
    """Returns what the source has taken over from this cluster. Raises SourceError."""
    catalog = run.context.catalog
    listed = (await link.call_any(LIST_MIRRORS, pb.ListMirrorsRequest())).mirrors
    theirs = [one for one in listed if one.peer_cluster_id == shown(catalog.cluster_id)]
    if any(one.state not in _NOT_COPYING for one in theirs):
        return []  # The source still copies this cluster, and does not list such copies.
    promoted = [one for one in theirs if one.state == pb.MIRROR_STATE_PROMOTED]
    return [checked_selection(one.config) for one in promoted] + [
        selection_of(row.config)
        for row in catalog.mirrors.values()
        if row.phase is MirrorPhase.HANDED_OVER and row.peer_cluster_id == run.row.peer_cluster_id
    ]


async def leftovers(
    run: MirrorRun,
    selections: list[Selection],
    source_has: Callable[[str, Any], bool],
    keeps_user: Callable[[str], bool],
) -> AsyncGenerator[list[tuple[str, Any]], None]:
    """Yields pages of the keys and rows that both mirrors select and the source lacks. The rights
    of a local user that conflicts with one of the source are not among them."""
    catalog, born_at_ms = run.context.catalog, run.row.created_at_ms or run.context.now_ms()
    has_promoted = catalog.mirror_pages(FORMER_MIRRORS, COPIED, 1)
    for rows in _pages(catalog, with_shared=bool(selections)) if selections or has_promoted else ():
        page = []
        for row in rows:
            key = keys.key_of(row)
            if key is None or getattr(row, "created_at_ms", 0) > born_at_ms:
                continue
            was_common = was_promoted_from(catalog, run.row, row) or any(
                _is_selected(catalog, one, key, row) for one in selections
            )
            is_selected = was_common and _is_selected(catalog, run.selection, key, row)
            if is_selected and not source_has(key, row) and not keeps_user(kinds.principal_of(row)):
                page.append((key, row))
        if page:
            yield page
        await asyncio.sleep(0)


def _pages(catalog: TopicCatalog, *, with_shared: bool) -> Iterator[list[Any]]:
    """Omits the rows that belong to a topic. The catalog may change between two pages."""
    rows: list[Any] = catalog.topics()
    for table in catalog.tables():
        kind = kinds.BY_TYPE.get(table.row_type)
        if kind is not None and kind is not kinds.PRODUCER:
            rows += filter(kind.is_definition, table.rows.values())
    yield from map(list, slices(rows, KEYS_MAX))
    after = 0
    while with_shared and (numbers := list(islice(catalog.shared.numbers(after), KEYS_MAX))):
        after = numbers[-1]
        yield list(filter(None, map(catalog.topic, numbers)))


def _is_selected(catalog: TopicCatalog, selection: Selection, key: str, row: object) -> bool:
    if isinstance(row, Topic):
        return selection.has_topic(row)
    response = own.ReadCatalogResponse()
    SelectedRows(catalog, selection, response).add(key, reports_absence=False)
    return any(one.key == key for one in response.rows)
