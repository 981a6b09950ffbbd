"""Inspects and completes what is left of the descriptors of a partition's remote segments.

Every stored descriptor was committed, so it is valid even without its checkpoint. The key of an
object is only in its descriptor, so the records of a lost one are lost with it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from cluster.interfaces import Engine
from node.partition import commands as c
from node.partition.partition import Partition
from node.store.replica import codec
from node.store.replica.segment_list import DESCRIPTOR, page_name
from node.store.salvage.pages import StoredPages
from node.store.storage import keys


class StoredSegments:
    """Begins by deleting the damaged descriptors."""

    def __init__(self, engine: Engine, group_id: int) -> None:
        self._pages = StoredPages(engine, group_id)

    def missing(self, machine: Partition) -> Iterator[tuple[int, int]]:
        """Yields the ranges of remote records that have no descriptor."""
        at, end = machine.first_offset, machine.local_offset
        for _, data in self._pages.scan_pages(page_name(at + 1), page_name(end + 1)):
            segment = codec.decode_segment(data)
            if machine.live_offset(at) < segment.base_offset:
                yield at, segment.base_offset
            at = segment.next_offset
        if machine.live_offset(at) < end:
            yield at, end

    def last_block(self) -> c.RemoteBlock | None:
        name = self._pages.first_name(DESCRIPTOR, keys.prefix_end(DESCRIPTOR), reverse=True)
        data = None if name is None else self._pages.page(name)
        return None if data is None else codec.decode_segment(data).blocks[-1]

    def keep(self, effects: Iterable[c.Effect]) -> None:
        """Stores the descriptor of a replayed Offload."""
        for effect in effects:
            if isinstance(effect, c.Offloaded):
                segment = effect.segment
                self._pages.put(page_name(segment.next_offset), codec.encode_segment(segment))
