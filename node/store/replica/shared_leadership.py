"""Tracks what the leader of a shared group has under way, and decides what it may do with an
instance.

The replicated state (shared_store.py) is not enough for that. For example, an instance whose first
command is proposed does not exist yet, but must not be created again. One that has just been
unloaded is still awake in the log, although the leader knows that it has no work.

    the caller wants to                                     it asks
    load an instance for a request                          may_serve
    create it                                               is_new
    raise its machine version                               needs_upgrade
    propose a command without holding it                    is_parked
    read it without letting its services catch up first     is_resting
"""

from __future__ import annotations

import asyncio
from collections.abc import Container
from contextlib import suppress
from typing import NamedTuple

from cluster.interfaces import (
    CorruptRow,
)
from node.store.replica.due_index import DueIndex
from node.store.replica.instance_cache import InstanceCache


class Proposed(NamedTuple):
    """An instance's commands in flight: their last index, and upper bounds of their size."""

    last_index: int = 0
    records: int = 0
    batch_bytes: int = 0


NOTHING_PROPOSED = Proposed()


class SharedLeadership:
    """The state of one term, which is neither replicated nor stored. Each change of leadership
    replaces it whole. On a follower, `term` is 0.

    It only reads the cache, the due times, and the numbers of the awake and sealed instances.
    """

    def __init__(
        self,
        term: int,
        cache: InstanceCache,
        due: DueIndex,
        *,
        awake: Container[int],
        sealed: Container[int],
    ) -> None:
        self._term = term
        self._cache = cache
        self._due = due
        self._awake = awake
        self._sealed = sealed
        # shared/reconciler.py sets this once the catalog is current. With an older one, the leader
        # could take a deleted instance for a new one.
        self.may_create = False
        self.proposed: dict[int, Proposed] = {}  # for instances that were not held
        self.openings: dict[int, asyncio.Future[object]] = {}  # first commands in flight
        self.parking: dict[int, int] = {}  # the due times that are yet to be logged

    def may_serve(self, number: int) -> bool:
        """Returns whether an instance that the catalog lists may be used. Raises CorruptRow."""
        return number not in self._sealed and (self.may_create or self._cache.exists(number))

    def is_new(self, number: int) -> bool:
        """Returns whether this replica may propose the first command of an instance that nothing
        holds. Raises CorruptRow."""
        if number in self._cache.held or number in self.proposed or number in self._sealed:
            return False
        return self.may_create and not self._cache.exists(number)

    def needs_upgrade(self, number: int) -> bool:
        """Returns whether this replica leads, and may raise an instance to SERVED_VERSION_MIN.
        Raises CorruptRow or UnknownFormat."""
        if not self._term or number in self.openings or number in self._sealed:
            return False
        store = self._cache.load(number)
        if not store.machine.applied_index or not store.due_upgrade():
            return False
        store.complete()  # Damage that is found only while applying would stop the whole group.
        return True

    def is_parked(self, number: int) -> bool:
        """Returns whether this replica leads with a current catalog, and the pages have the size
        and the due time of an instance that nothing holds. An empty instance needs neither."""
        if not self.may_create or number in self._cache.held:
            return False
        if number in self.parking or number in self._sealed:
            return False
        if number not in self._awake:
            return True
        with suppress(CorruptRow):
            return not self._cache.exists(number)
        return False

    def is_resting(self, number: int, now_ms: int) -> bool:
        """Returns whether the leader has no work yet in an instance that nothing holds. Unlike
        `is_parked`, it does not wait for the parking to be logged. Raises CorruptRow."""
        if number in self._cache.held or number in self._sealed:
            return False
        if number in self.parking:
            return not 0 < self.parking[number] <= now_ms
        return number not in self._awake and not 0 < self._due.time_ms(number) <= now_ms
