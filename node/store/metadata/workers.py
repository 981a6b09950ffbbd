"""Translates members of the cluster, which are processes, into the nodes that users know."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from cluster.controller.catalog import Catalog
from cluster.worker_address import WORKER_ID_STEP


class _FromMember(Protocol):
    @property
    def node_id(self) -> int: ...


def worker_of(catalog: Catalog, member_id: int) -> int:
    """Returns the number of a member among the workers of its node."""
    return (member_id - catalog.machine_of(member_id)) // WORKER_ID_STEP


def by_node[T: _FromMember](catalog: Catalog, items: Iterable[T]) -> dict[int, list[T]]:
    """Groups items whose `node_id` is that of a member. Nodes and workers are in order."""
    found: dict[int, list[T]] = {}
    for item in sorted(items, key=lambda one: (catalog.machine_of(one.node_id), one.node_id)):
        found.setdefault(catalog.machine_of(item.node_id), []).append(item)
    return found
