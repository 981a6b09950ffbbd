"""Keeps the descriptors of a partition's remote segments, as pages of its checkpoint.

A *segment* is one object in the remote store, and its *descriptor* says which records it holds. The
page is named after the offset at which the segment ends:

    o  next offset u64    a RemoteSegment message

A descriptor never changes, and no command reads one. Each replica therefore deletes the obsolete
ones by itself, in bounded steps, and can take a damaged one from any other replica.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from cluster.interfaces import CorruptRow
from cluster.pages import Pages, PageStore
from node.partition.commands import RemoteSegment
from node.store.replica import codec
from node.store.storage import keys
from node.store.tiering.errors import DamagedDescriptor

_DROPS_PER_STEP = 256
_SCAN_DROPS = 4  # A scan costs about as much as this many deletions.


def page_name(next_offset: int) -> bytes:
    return keys.DESCRIPTOR_PAGE + next_offset.to_bytes(8)


class SegmentList:
    """Finds descriptors by offset. Reads raise DamagedDescriptor."""

    def __init__(self, store: PageStore, end_offset: int) -> None:
        self._end_offset = end_offset
        self.pages = Pages()
        self.pages.attach(store)
        self._recent: tuple[RemoteSegment, ...] = ()  # caches the last two that `find` has read
        self._obsolete: dict[int, int] = {}  # the end of each range without records, by its start

    def add(self, segment: RemoteSegment) -> None:
        """Appends a descriptor, and deletes any others that end within its range.

        A repair may have copied those from log entries that a forced recovery then abandoned.
        """
        with suppress(CorruptRow):
            for stale in list(self._scan(self._end_offset, segment.next_offset - 1)):
                self.pages.put(page_name(stale.next_offset), None)
        self._end_offset = segment.next_offset
        self.pages.put(page_name(segment.next_offset), codec.encode_segment(segment))

    def find(self, offset: int, end: int) -> RemoteSegment | None:
        """Returns the segment that holds the offset, or else the next one up to `end`."""
        for cached in self._recent:
            if cached.base_offset <= offset < cached.next_offset:
                return cached
        if (segment := next(self._scan(offset, end), None)) is not None:
            self._recent = (segment, *self._recent[:1])
        return segment

    def _scan(self, offset: int, end: int) -> Iterator[RemoteSegment]:
        names = page_name(offset + 1), page_name(end + 1)
        try:
            for _, data in self.pages.scan(*names):
                yield codec.decode_segment(data)
        except CorruptRow as error:
            raise DamagedDescriptor(str(error), *names) from error

    def note_removed(self, first: int, end: int) -> None:
        """Schedules the deletion of the descriptors that lie wholly in a range without records."""
        self._obsolete[first] = max(end, self._obsolete.get(first, 0))

    def drop_obsolete(self) -> None:
        """Deletes a bounded number of the descriptors that `note_removed` has scheduled."""
        budget = _DROPS_PER_STEP
        while self._obsolete and budget > 0:
            first, end = self._obsolete.popitem()
            budget -= _SCAN_DROPS
            with suppress(CorruptRow):  # The descriptors stay until the next trim or restart.
                segments = list(islice(self._scan(first, end), _DROPS_PER_STEP))
                for segment in segments:
                    if segment.base_offset >= first:
                        self.pages.put(page_name(segment.next_offset), None)
                        budget -= 1
                        self._recent = ()
                if len(segments) == _DROPS_PER_STEP:
                    self.note_removed(segments[-1].next_offset, end)

    @property
    def has_obsolete(self) -> bool:
        return bool(self._obsolete)
