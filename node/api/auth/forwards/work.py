"""Queues the work on the index, and runs it a step at a time so that it never stalls the node.

An *update* follows one changed row of the catalog, and is usually short. A *scan* follows a new
deny entry or policy, and may visit a million queues. Each step advances both the oldest update and
one scan, so neither kind waits for the other.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from enum import Enum, auto

from node.api.auth.forwards.endpoints import (
    Endpoint,
)
from node.base.work.steps import Steps
from node.store.metadata.routing.model import StoredBinding

_ENDED = object()


class Scan(Enum):
    ENTRIES = auto()  # reads the deny entries of a catalog, and starts the other scans for them
    IN_MEMORY = auto()  # visits the covered endpoints that the scans of patterns do not find


ScanKey = Scan | str  # A string is a deny pattern, whose scan visits the endpoints that it names.
Change = Endpoint | StoredBinding


class IndexWork:
    """`update` returns the steps for a change. It is called when the turn of that change comes."""

    def __init__(self, update: Callable[[Change], Steps[None]]) -> None:
        self.scans: OrderedDict[ScanKey, Steps[None]] = OrderedDict()  # those that have not ended
        self._new_update = update
        self._changed: OrderedDict[Change, None] = OrderedDict()
        self._update: Steps[None] | None = None  # the update in progress

    @property
    def is_pending(self) -> bool:
        return bool(self.scans or self._changed or self._update)

    def queue_update(self, change: Change) -> None:
        self._changed[change] = None

    def start_scan(self, key: ScanKey, scan: Steps[None]) -> None:
        """Replaces an unfinished scan with this key, which may have passed what has changed."""
        self.scans[key] = scan

    def step(self) -> ScanKey | None:
        """Returns the key of the scan that has ended, if one has."""
        self._step_of_update()
        return self._step_of_scan()

    def _step_of_update(self) -> None:
        if self._update is None and self._changed:
            oldest, _ = self._changed.popitem(last=False)
            self._update = self._new_update(oldest)
        if self._update is not None and next(self._update, _ENDED) is _ENDED:
            self._update = None

    def _step_of_scan(self) -> ScanKey | None:
        """Scans alternate, so that a long one does not hold up the other principals."""
        if not self.scans:
            return None
        key, scan = next(iter(self.scans.items()))
        self.scans.move_to_end(key)
        if next(scan, _ENDED) is not _ENDED:
            return None
        del self.scans[key]
        return key
