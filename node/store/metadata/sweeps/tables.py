"""Holds the catalog's sweeps, and applies their commands deterministically.

A sweep visits the shared topics in name order, and wakes the idle ones that a change of policies or
of the clock affects. One sweep runs at a time, and later changes collect in one queued sweep.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from cluster.controller.commands import CatalogReply, Done
from cluster.controller.table import Table
from node.store.metadata.objects.model import POLICY_KINDS, StoredObject
from node.store.metadata.routing.tables import RoutingTables
from node.store.metadata.sweeps.model import (
    CHANGED_POLICIES_MAX,
    QUEUED,
    RUNNING,
    AdvanceSweep,
    Sweep,
    WakeAll,
)
from node.store.metadata.topics.model import namespace_of


class SweepTables(RoutingTables):
    """Extends `put` and `drop`, so that no command can change a policy without a sweep."""

    def _clear(self) -> None:
        super()._clear()
        self._sweeps = self._add(Table("sweeps", Sweep, block_rows=1))
        self.sweeps: Mapping[int, Sweep] = self._sweeps.rows

    def put(self, row: object) -> None:
        if isinstance(row, StoredObject) and row.kind in POLICY_KINDS:
            self._policy_changed(row)
        super().put(row)

    def drop(self, row: object) -> None:
        if isinstance(row, StoredObject) and row.kind in POLICY_KINDS:
            self._policy_changed(row)
        super().drop(row)

    def _policy_changed(self, row: StoredObject) -> None:
        if self.shared.count_in(namespace_of(row.name)):
            stored = self.objects.get((row.kind, row.name))
            self.request_sweep((row,) if stored is None else (stored, row))

    def move_sweep(self, after: str) -> None:
        """Records that the running sweep has visited the topics up to the name `after`.

        This does not count among the `edits`, each of which makes services review their caches.
        """
        self._sweeps.put(replace(self.sweeps[RUNNING], after=after))
        self.changed = True

    def request_sweep(self, policies: Iterable[StoredObject], *, wakes_all: bool = False) -> None:
        """Starts a sweep for these changed policies, or adds them to the queued one.

        Leaves the running sweep alone, so that frequent changes cannot keep it from ending.
        """
        number = QUEUED if self.sweeps else RUNNING
        sweep = self.sweeps.get(number) or Sweep(number=number, version=self.version)
        changed = tuple(dict.fromkeys((*sweep.policies, *policies)))
        if wakes_all or sweep.wakes_all or len(changed) > CHANGED_POLICIES_MAX:
            self.put(replace(sweep, policies=(), wakes_all=True))
        else:
            self.put(replace(sweep, policies=changed))


def wake_all(tables: SweepTables, _command: WakeAll) -> CatalogReply:
    if tables.shared.counters.topics:
        tables.request_sweep((), wakes_all=True)
    return Done()


def advance_sweep(tables: SweepTables, command: AdvanceSweep) -> CatalogReply:
    sweep = tables.sweeps.get(RUNNING)
    if sweep is None or (sweep.version, sweep.after) != (command.version, command.before):
        return Done()  # The command is a repeat, or belongs to an earlier sweep.
    for topic in map(tables.topic, command.topics):
        if topic is not None and topic.is_shared:
            tables.shared.add_notice(topic)
    has_more_topics = bool(command.after)
    if has_more_topics:
        tables.move_sweep(command.after)
    elif (following := tables.sweeps.get(QUEUED)) is not None:
        tables.drop(following)
        tables.put(replace(following, number=RUNNING, version=tables.version))
    else:
        tables.drop(sweep)
    return Done()
