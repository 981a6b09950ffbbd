"""The catalog: the state that the controller group replicates. It is pure and deterministic.

Every node applies the controller's log, so each has all members, desired and observed replica sets,
and operations. Tables provides the lookups, and `apply` is the only way to make a change. A
rejected command changes nothing except the catalog's times.

The catalog can be extended: a subclass adds tables and handlers, and a Codec adds their
serialization. One command can change both kinds of rows atomically, such as an owner and its
groups.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, ClassVar

from cluster import features
from cluster.controller import apply_groups, apply_members, apply_operations
from cluster.controller import commands as c
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.controller.tables import Tables

# A handler takes (catalog, command), and must finish its checks before it changes anything.
Handlers = Mapping[type[c.CatalogCommand], Callable[[Any, Any], c.CatalogReply]]


class Catalog(Tables):
    """Applies commands to the tables. It is not thread-safe."""

    handlers: ClassVar[Handlers] = {
        c.Found: apply_members.found,
        c.RegisterMember: apply_members.register_member,
        c.SetMemberState: apply_members.set_member_state,
        c.RemoveMember: apply_members.remove_member,
        c.SetCatalogMachineVersion: apply_members.set_machine_version,
        c.SetFeatureLevel: apply_members.set_feature_level,
        c.SetDesiredReplicas: apply_groups.set_desired_replicas,
        c.ReportConfiguration: apply_groups.report_configuration,
        c.NoteRecovery: apply_groups.note_recovery,
        c.ReplaceReplica: apply_groups.replace_replica,
        c.StartOperation: apply_operations.start_operation,
        c.UpdateOperation: apply_operations.update_operation,
        c.FinishOperation: apply_operations.finish_operation,
    }

    def apply(self, command: c.CatalogCommand, stamp: c.CatalogStamp) -> c.CatalogReply:
        """Applies one committed command. `take_changes` then reports what it changed."""
        self.stamp(log_time_ms=stamp.log_time_ms, wall_ms=stamp.wall_ms)
        if isinstance(command, c.CommandBatch):
            replies = self._apply_batch(command)
            return c.BatchApplied(version=self.version, replies=replies)
        return self._apply(command)

    def _apply_batch(self, batch: c.CommandBatch) -> tuple[c.CatalogReply, ...]:
        if (earlier := self.applied_batches.get(batch.batch_id)) is not None:
            return earlier.replies
        replies = tuple(map(self._apply, batch.commands))
        if batch.batch_id:
            self.remember_batch(batch.batch_id, replies)
        return replies

    def _apply(self, command: c.CatalogCommand) -> c.CatalogReply:
        self.changed = False
        if not self.cluster_id and not isinstance(command, c.Found):
            reply: c.CatalogReply = c.CatalogRefused(
                reason=c.CatalogReason.NOT_FOUNDED, message="the cluster is not founded"
            )
        else:
            reply = self.handlers[type(command)](self, command)
        if self.changed:
            assert not isinstance(reply, c.CatalogRefused), (
                f"{command} refused, but changed: {reply}"
            )
            self._counters.put(replace(self.counters, version=self.version + 1))
        return replace(reply, version=self.version)

    def apply_recovery(self) -> None:
        """Applies the entry with which a forced recovery of the controller begins."""
        if self.counters.machine_version >= features.SALVAGED_REPLICAS:
            self.skip_forgotten_ids()
        group = self.group(CONTROLLER_GROUP_ID)
        if group is not None and self.derives_recoveries:
            # The entry has no timestamp, so the recovery is dated just after what precedes it.
            at_ms = max(self.latest_time_ms(), group.recovered_at_ms) + 1
            apply_groups.mark_recovered(self, group, at_ms)
            self._counters.put(replace(self.counters, version=self.version + 1))

    @property
    def derives_recoveries(self) -> bool:
        """Whether a recovery of the controller is recorded without a NoteRecovery."""
        return self.counters.machine_version >= features.DERIVED_RECOVERIES

    def latest_time_ms(self) -> int:
        """Returns the latest of the wall times with which that of a recovery is compared."""
        return self.counters.wall_ms

    @property
    def is_unused(self) -> bool:
        """Whether the catalog holds nothing that clients have created."""
        return not self.partition_count

    def heavy_groups(self) -> list[tuple[int, ...]]:
        """Returns sets of groups that are balanced over leaders and workers only within each."""
        return []

    def skip_forgotten_ids(self) -> None:
        """Skips the ids that lost entries may have issued, which clients and partitions know."""

    def take_segments(self) -> list[tuple[bytes, list[Any]]]:
        """Returns the segments changed since the last call; see Table.take_dirty."""
        return [segment for table in self.tables() for segment in table.take_dirty()]

    def restore(self, rows: Iterable[Any]) -> None:
        """Replaces all rows. Afterwards nothing is dirty and no changes are pending."""
        self.pages.reset()
        self._clear()
        for row in rows:
            self._tables[type(row)].load(row)
        self.take_changes()
