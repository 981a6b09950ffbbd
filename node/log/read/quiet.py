"""Caches a client's empty fetch results, so that polling many idle partitions stays cheap."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial

from node.base.background.timing import Timer
from node.base.background.weak import ignore
from node.log.read.fetch import FetchedPartition
from node.store.replica.store import PartitionStore

QUIET_S = 5.0


class QuietPartitions:
    """Keeps the empty `answers` of partitions that are led here, under the keys of the caller.

    An answer is dropped when its partition's offsets or leadership change, and `on_change` is then
    called. All are dropped after QUIET_S, so the client need not say that it has left.
    """

    def __init__(self) -> None:
        self.answers: dict[Hashable, bytes] = {}
        self.on_change: Callable[[], None] = ignore
        self._listeners: dict[Hashable, tuple[PartitionStore, Callable[[], None]]] = {}
        self._changed: list[Hashable] = []  # A listener cannot be removed while it is called.
        self._conditions: object = None
        self._timer = Timer()

    def begin_fetch(self, conditions: object) -> None:
        """Drops all answers if the other conditions on which they depend have changed."""
        if conditions != self._conditions:
            self._conditions = conditions
            self.clear()
        while self._changed:
            store, listener = self._listeners.pop(self._changed.pop())
            store.listeners.remove(listener)

    def keep(self, key: Hashable, fetched: FetchedPartition, answer: Callable[[], bytes]) -> None:
        """Keeps the answer for a partition that has returned nothing, if it is still right."""
        local = fetched.local
        if key in self._listeners or local is None or fetched.refused is not None:
            return
        if not local.store.leader_term or local.group.failure is not None:
            return
        machine = local.store.machine
        bounds = machine.first_offset, machine.stable_offset, machine.visible_end
        is_current = bounds == (fetched.first_offset, fetched.stable_offset, fetched.end_offset)
        if is_current and fetched.offset == fetched.readable_end:
            listener = partial(self._drop, key)
            local.store.listeners.append(listener)
            self._listeners[key] = local.store, listener
            self.answers[key] = answer()
            self._timer.start(QUIET_S, self.clear)

    def clear(self) -> None:
        self._timer.cancel()
        for store, listener in self._listeners.values():
            store.listeners.remove(listener)
        self._listeners.clear()
        self._changed.clear()
        self.answers.clear()
        self.on_change()

    def _drop(self, key: Hashable) -> None:
        if self.answers.pop(key, None) is not None:
            self._changed.append(key)
            self.on_change()
