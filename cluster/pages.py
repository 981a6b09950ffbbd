"""The part of a machine's state that stays on disk and is read on demand.

A *page* is a checkpoint segment that a restore does not load. Changed pages wait in memory for the
next checkpoint, which writes them in its last batch. The stored pages therefore always show the
state at the checkpoint's index, and a restart replays the log on top of them as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from heapq import merge
from typing import Any, Final, Protocol

PAGE: Final = b"~"  # It precedes the name of a page wherever segments and pages are mixed.
CHANGED_PAGES_MAX = 4_096  # With this many in memory, a checkpoint is requested.


@dataclass(slots=True)
class PageUsage:
    """Describes the disk space of a group's pages, so that the node can reclaim it.

    The machine supplies `live_bytes`, which is an estimate. The store adds to the deletions, and
    whoever compacts them resets them. `deleted_bytes` has only what a catch-up has discarded.
    A running catch-up keeps `staged_bytes`.
    """

    live_bytes: Callable[[], int] = int
    deleted_bytes: int = 0
    deleted_pages: int = 0
    staged_bytes: int = 0


class PageStore(Protocol):
    """The stored pages of one group. Reads raise CorruptRow.

    The owner sets `is_checkpoint_requested`, and the checkpointer starts one at its next tick.
    """

    is_checkpoint_requested: bool

    def page(self, name: bytes) -> bytes | None: ...
    def scan_pages(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the pages with begin <= name < end in ascending order."""

    def adopt_fetched_pages(self) -> None:
        """Makes reads return the pages of the catch-up that is being installed, if any."""


class Pages:
    """Reads the stored pages through the changes since the last checkpoint.

    A value is bytes or an immutable row. `encode` is applied to a row only if a checkpoint stores
    it, so readers get either form. Without a store, all pages stay in memory.
    """

    def __init__(self) -> None:
        self.encode: Callable[[Any], bytes] = bytes
        self._store: PageStore | None = None
        self._changed: dict[bytes, Any] = {}  # None stands for a deleted page.
        self._frozen: dict[bytes, Any] = {}  # Their checkpoint may not be written yet.

    def attach(self, store: PageStore) -> None:
        self._store = store

    def get(self, name: bytes) -> Any:
        """Returns the page's value, or None if there is none."""
        if name in self._changed:
            return self._changed[name]
        if name in self._frozen or self._store is None:
            return self._frozen.get(name)
        return self._store.page(name)

    def put(self, name: bytes, value: Any) -> None:
        """Replaces a page. A value of None deletes it."""
        self._changed[name] = value
        if len(self._changed) >= CHANGED_PAGES_MAX:
            self.request_checkpoint()

    def scan(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, Any]]:
        """Yields the pages with begin <= name < end in ascending order. The iterator must not be
        used after the event loop has run."""
        recent = {
            name: value
            for pages in (self._frozen, self._changed)
            for name, value in pages.items()
            if begin <= name < end
        }
        stored = self._store.scan_pages(begin, end) if self._store is not None else ()
        unchanged = (page for page in stored if page[0] not in recent)
        return merge(unchanged, sorted(page for page in recent.items() if page[1] is not None))

    def request_checkpoint(self) -> None:
        if self._store is not None:
            self._store.is_checkpoint_requested = True

    def freeze(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Returns the changes since the previous freeze, for `FrozenState.changed_segments`."""
        changed, self._changed = self._changed, {}
        self._frozen = dict(changed) if self._store is not None else self._frozen | changed
        return (
            (PAGE + name, value if value is None or type(value) is bytes else self.encode(value))
            for name, value in changed.items()
        )

    def add_frozen(self, name: bytes, data: bytes | None) -> tuple[bytes, bytes | None]:
        """Adds a page to the checkpoint that is being built, and returns it as a segment."""
        self._frozen[name] = data
        return PAGE + name, data

    def reset(self) -> None:
        """Discards the changes, because the machine is restoring a checkpoint."""
        self._changed, self._frozen = {}, {}
        if self._store is not None:
            self._store.adopt_fetched_pages()
