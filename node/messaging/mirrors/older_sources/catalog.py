"""Reads the whole catalog of a source that does not report its changes."""

from __future__ import annotations

import asyncio

from node.base.rpc.backup_methods import EXPORT_CATALOG
from node.base.work.runners import PacedItems
from node.messaging.mirrors.feed.catalog import KEYS_MAX, SelectedRows
from node.messaging.mirrors.run import MirrorRun, SourceError
from node.messaging.mirrors.standby.link import SourceLink, shown_peer
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_codec import CATALOG_CODEC
from node.store.metadata.mirrors import keys
from node.v1 import backup_pb2
from node.v1 import mirror_feed_pb2 as pb

# Each row follows those that it refers to.
_TABLES = (
    *("topics", "subscriptions", "objects", "exchanges", "bindings", "producers"),
    *("users", "tokens", "acls", "quotas"),
)


async def identify(link: SourceLink) -> backup_pb2.ExportCatalogResponse:
    """Returns the cluster id and the machine version of a source of any release, without rows."""
    request = backup_pb2.ExportCatalogRequest(table="quotas", after=1 << 63, omits_shared=True)
    return await link.call_any(EXPORT_CATALOG, request)


class ExportedCatalog:
    """Selects rows as a newer source does, from a catalog that it builds in memory."""

    def __init__(self, run: MirrorRun, link: SourceLink) -> None:
        self._run = run
        self._link = link
        self._pages: list[tuple[str, backup_pb2.BackupCatalog]] = []
        self._selected = pb.ReadCatalogResponse()

    async def read(self) -> pb.ReadCatalogResponse:
        """Returns the selected rows; an unchanged catalog yields the identical object. Raises
        SourceError."""
        pages = []
        for table in _TABLES:
            request = backup_pb2.ExportCatalogRequest(table=table, omits_shared=True)
            while True:
                response = await self._link.call_any(EXPORT_CATALOG, request)
                if response.cluster_id != shown_peer(self._run.row):
                    raise SourceError(f"the address leads to cluster {response.cluster_id}")
                pages.append((table, response.rows))
                if not response.next_after:
                    break
                request.after = response.next_after
        if pages != self._pages:
            self._selected = await self._select(pages)
            self._pages = pages
        return self._selected

    async def _select(
        self, pages: list[tuple[str, backup_pb2.BackupCatalog]]
    ) -> pb.ReadCatalogResponse:
        catalog = TopicCatalog()
        listed = list[str]()
        for table, page in pages:
            for row in map(CATALOG_CODEC.row_of, getattr(page, table)):
                catalog.put(row)
                if key := keys.key_of(row):
                    listed.append(key)
            await asyncio.sleep(0)
        _, last_page = pages[-1]
        response = pb.ReadCatalogResponse(next_producer_id=last_page.next_producer_id)
        rows = SelectedRows(catalog, self._run.selection, response)
        async for key in PacedItems(listed, KEYS_MAX):
            rows.add(key, reports_absence=False)
        return response
