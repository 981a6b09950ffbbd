"""Reads and writes catalog objects for the services.

An *object* is a named value with a revision, such as a queue's definition or a policy. A write is a
compare-and-set on the revision, and is retried if it loses a race.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from cluster.api import RandomSource
from cluster.controller.commands import CatalogCommand, CatalogReply, Done
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects import commands as o
from node.store.metadata.objects.model import StoredObject
from node.store.metadata.topics.model import NUMBER_MAX


class _NothingToDo(Exception):
    """Ends the retries of a catalog command that has become unnecessary."""


@dataclass(eq=False, repr=False)
class CatalogObjects:
    """Serves reads from this node's catalog, and writes through the controller."""

    _access: CatalogAccess
    _random: RandomSource

    def __post_init__(self) -> None:
        self.catalog = self._access.catalog

    async def refresh(self, deadline: Deadline) -> bool:
        """Catches up with the controller. Returns False if it does not answer in time."""
        return await self._access.fresh(deadline)

    async def get(
        self, kind: str, name: str, deadline: Deadline, *, fresh: bool = False
    ) -> StoredObject | None:
        """Returns an object. It asks the controller only if `fresh` is set or the object is unknown
        here."""
        if not fresh and (row := self.catalog.object_by_name(kind, name)) is not None:
            return row
        is_fresh = await self.refresh(deadline)
        row = self.catalog.object_by_name(kind, name)
        if row is None and not is_fresh:
            raise not_known(f"{kind} {name}")
        return row

    async def write(
        self, make: Callable[[int], CatalogCommand | None], deadline: Deadline
    ) -> StoredObject | None:
        """Proposes the command that `make(request_id)` derives from the current catalog, again
        after each lost race. Returns the stored object, or None once `make` returns None."""
        request_id = self._random.randrange(1, NUMBER_MAX)
        reply = await self._command(lambda: make(request_id), o.ObjectStored, deadline)
        return None if reply is None else reply.row

    async def create(
        self, make: Callable[[int], CatalogCommand | None], deadline: Deadline
    ) -> StoredObject | None:
        """Works like `write`, but may create a shared queue without first catching up with the
        controller."""
        request_id = self._random.randrange(1, NUMBER_MAX)

        def required() -> CatalogCommand:
            return _required(make(request_id))

        with suppress(_NothingToDo):  # The catalog may be stale, so `write` checks again.
            return (await self._access.create(required, o.ObjectStored, deadline)).row
        return await self.write(make, deadline)

    async def delete(self, find: Callable[[], StoredObject | None], deadline: Deadline) -> bool:
        """Deletes the object that `find` returns from the current catalog, if there is one."""

        def make() -> CatalogCommand | None:
            if (row := find()) is None:
                return None
            return o.DeleteObject(kind=row.kind, name=row.name, revision=row.revision)

        return await self._command(make, Done, deadline) is not None

    async def _command[R: CatalogReply](
        self, make: Callable[[], CatalogCommand | None], reply_type: type[R], deadline: Deadline
    ) -> R | None:
        try:
            return await self._access.command(lambda: _required(make()), reply_type, deadline)
        except _NothingToDo:
            return None


def not_known(what: str) -> RequestRefused:
    """Returns the refusal for a name that is unknown here while the controller is unavailable."""
    return RequestRefused("NO_LEADER", f"{what} is not known here, and the controller is silent")


def _required(command: CatalogCommand | None) -> CatalogCommand:
    if command is None:
        raise _NothingToDo
    return command
