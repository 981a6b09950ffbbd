"""Defines the row and the commands of a sweep.

An idle shared topic stays on disk until its due time, which was computed from the policies and the
clock when it was unloaded. When these change, a *sweep* visits the shared topics by name. For each
affected one it leaves a *notice* in the catalog, on which the topic's leader loads it again.
"""

from __future__ import annotations

from dataclasses import dataclass

from cluster.controller.commands import CatalogCommand
from node.store.metadata.objects.model import StoredObject

RUNNING, QUEUED = range(2)  # the numbers of the two sweeps that can exist
CHANGED_POLICIES_MAX = 256  # With more, a sweep wakes every topic.


@dataclass(frozen=True, slots=True, kw_only=True)
class Sweep:
    """Describes the RUNNING sweep, or the QUEUED one that will follow it.

    `policies` has the old and the new form of each changed policy, unless it `wakes_all`. The
    topics up to the name `after` are done. `version` is the catalog's when the sweep began.
    """

    number: int
    version: int
    policies: tuple[StoredObject, ...] = ()
    wakes_all: bool = False
    after: str = ""


class WakeAll(CatalogCommand):
    """Requests a sweep that wakes every shared topic."""


class AdvanceSweep(CatalogCommand):
    """Adds notices for `topics`, and moves the running sweep to `after`, or ends it if that is
    empty. It does nothing unless that sweep has this `version` and is at `before`."""

    version: int
    before: str
    after: str
    topics: tuple[int, ...]
