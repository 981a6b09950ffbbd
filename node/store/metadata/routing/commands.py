"""Defines the catalog commands on exchanges and bindings. Each may be repeated, and is refused as
STALE if its proposer had an outdated view."""

from __future__ import annotations

from cluster.controller.commands import CatalogCommand, CatalogReply
from node.store.metadata.routing.model import StoredBinding, StoredExchange


class PutExchange(CatalogCommand):
    """Creates an exchange, or applies `declared_again` to an equivalent one."""

    exchange: StoredExchange


class SetExchangeArguments(CatalogCommand):
    """Changes the recorded arguments of an exchange, provided that they are `replaced_json`."""

    number: int
    replaced_json: str
    arguments_json: str


class DropExchange(CatalogCommand):
    """Deletes an exchange with the bindings from it and to it."""

    number: int
    if_unused: bool = False


class AddBindings(CatalogCommand):
    """Adds all bindings that are missing, or none.

    `queue_objects` has the numbers of the objects of those queues that have no subscription. It
    keeps a late command from binding a later queue of the same name. The bindings with the
    numbers in `replaced` must exist, and are dropped first.
    """

    bindings: tuple[StoredBinding, ...]
    queue_objects: tuple[int, ...] = ()
    replaced: tuple[int, ...] = ()


class DropBindings(CatalogCommand):
    numbers: tuple[int, ...]


class ImportTopology(CatalogCommand):
    """Adds the exchanges and bindings of a backup. It replaces none, and skips the bindings whose
    source or destination is missing."""

    exchanges: tuple[StoredExchange, ...]
    bindings: tuple[StoredBinding, ...]


class TopologyChanged(CatalogReply):
    """`count` is the number of the command's exchanges or bindings that were added or removed."""

    count: int
