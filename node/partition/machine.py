"""Applies a partition's commands in order, deterministically and without I/O.

The same entries give the same state, replies and effects on every replica. A command that cannot be
carried out returns `CommandRefused` and changes only the clocks. A failed assertion is a bug in the
broker, and stops the replica.

The commands of a mirror have a `MirroredStamp`. While a partition is a mirror's *copy*, it repeats
the entries of its source in order, and refuses the commands of clients.
"""

from __future__ import annotations

import struct
from dataclasses import replace
from functools import partial

from cluster import features
from node.partition import appending, consuming, transaction_steps, trimming
from node.partition import commands as c
from node.partition.accounts.balance import (
    activate_accounts,
    start_missing_accounts,
)
from node.partition.cleanup.holes import Hole
from node.partition.mirrors import copying
from node.partition.mirrors.promotion import promote
from node.partition.mirrors.table import Role
from node.partition.partition import Partition
from node.partition.redis_groups.steps import change_group
from node.partition.redis_streams.aborts import forget_earlier_aborts
from node.partition.redis_streams.changes import add_entries, change_entries

_LOST_IDS_MAX = 1 << 32  # lease ids or generations that a lost majority may have issued
_READ_ONLY = c.CommandRefused(c.Reason.READ_ONLY, "the partition is a mirror's copy")
_NOT_NEXT = c.CommandRefused(c.Reason.OPERATION_CONFLICT, "it is not the next entry of the source")


class PartitionMachine(Partition):
    """Dispatches each command, and applies those that concern the partition as a whole."""

    def apply(self, index: int, term: int, command: c.Command) -> c.Outcome:
        """Applies the command of the entry at `index`. A command may depend on the entry's `term`,
        although none does yet."""
        self.skip(index)
        if type(command.stamp) is c.MirroredStamp:
            return self._apply_mirrored(index, command.stamp.source_index, command)
        if type(command) is c.Offload:
            return trimming.offload(self, command.segment)
        if self.mirror.role == Role.COPY and type(command) is not c.RequireCatalog:
            return _READ_ONLY, ()
        return self._dispatch(index, command)

    def _apply_mirrored(self, index: int, source_index: int, command: c.Command) -> c.Outcome:
        table = self.mirror
        if table.role == Role.PROMOTED:
            return c.Noted() if isinstance(command, c.Promote) else _NOT_NEXT, ()
        table.role, table.has_changed = Role.COPY, True
        if source_index:
            if table.copy_index or source_index != table.source_index + 1:
                return _NOT_NEXT, ()
            table.source_index = source_index
            return c.Noted(), self._repeat(index, source_index, command)
        if isinstance(command, c.Promote):
            outcome = promote(self, command)
            self._set_machine_version(command.machine_version)
            return outcome
        if isinstance(command, c.BeginCopy):
            return copying.begin(self, index, command)
        if table.copy_index or isinstance(command, c.FinishCopy):
            return copying.fill(self, index, command)
        return self._dispatch(index, command)

    def _repeat(self, index: int, source_index: int, command: c.Command) -> tuple[c.Effect, ...]:
        """Applies the command under the source's index, which the state and later commands may
        name. Only the records are indexed in this log."""
        if isinstance(command, c.RequireCatalog | c.Offload):  # They concern only the source.
            return ()
        self.applied_index = source_index
        _, effects = self._dispatch(source_index, command)
        self.applied_index = index
        for effect in effects:
            if type(effect) is c.RecordsAppended:
                effect.index = index
        return effects

    def _dispatch(self, index: int, command: c.Command) -> c.Outcome:
        self._advance_clocks(command.stamp)
        if type(command) is c.Append:
            if command.entries:
                return add_entries(self, command, partial(appending.append_batch, self, index))
            return appending.append_batch(self, index, command)
        if type(command) is c.Deliver:
            return consuming.deliver(self, command), ()
        if type(command) is c.ChangeEntries:
            return change_entries(self, command.data)
        if type(command) is c.ChangeMqttSession:
            return self._change_mqtt_session(command), ()
        return self._apply_other(index, command)

    def skip(self, index: int) -> None:
        """Advances the applied index without applying a command."""
        assert index > self.applied_index, f"entry {index} after {self.applied_index}"
        self.applied_index = index

    def lost_majority(self) -> None:
        """Handles a forced recovery (cluster/recovery.py), whose term begins with a configuration
        instead of a no-op. The surviving replica does not know which lease ids and generations the
        lost ones issued, so it skips all that they could have used."""
        if self.mirror.role == Role.COPY:
            return  # It must stay equal to its source, and has issued nothing.
        if self.machine_version >= features.MIRRORS:
            self.mirror.recoveries += 1
            self.mirror.has_changed = True
        if self.machine_version >= features.RECOVERY_FENCING:
            self.queues.skip_ids(_LOST_IDS_MAX)
            self.positions.skip_generations(_LOST_IDS_MAX)
        self.coordinator.lost_majority()

    def _apply_other(self, index: int, command: c.Command) -> c.Outcome:
        reply: c.Reply
        match command:
            case c.EndTransaction():
                reply = transaction_steps.end_transaction(self, command.transaction, command.commit)
            case c.StageInputs():
                reply = transaction_steps.stage_inputs(self, index, command)
            case c.Coordinate():
                result = self.coordinator.apply(command.data, self.log_time_ms, self.wall_time_ms)
                reply = c.Coordinated(result)
            case c.ChangeGroupRows():
                reply = c.GroupRowsChanged(self.group_rows.apply(command.data, self.wall_time_ms))
            case c.ChangeGroup():
                return change_group(self, command.data)
            case c.OpenProducer():
                reply = self.producers.open(command.producer_id, command.epoch, self.log_time_ms)
            case c.CommitPositions():
                reply = consuming.commit_positions(self, command)
            case c.AssignPartition():
                reply = consuming.assign_partition(self, command)
            case c.DropPositions():
                reply = consuming.drop_subscriptions(self, command.subscription_ids)
            case c.OpenQueue():
                self._raise_machine_version(command.machine_version)
                reply = consuming.open_queue(self, index, command)
            case c.SeekQueue():
                reply = consuming.seek(self, command)
            case c.PurgeQueue():
                reply = consuming.purge(self, command)
            case c.CancelRecords():
                reply = consuming.cancel(self, command)
            case c.Redrive() | c.EndRedrive():
                reply = consuming.redrive(self, command)
            case c.Trim():
                return trimming.trim(self, command)
            case c.Compact() | c.EndCompaction():
                return trimming.compact(self, command)
            case c.ExpireProducers():
                reply = self._expire_producers(command)
            case c.Configure():
                reply = self._configure(command.settings)
            case c.SetMachineVersion():
                reply = self._set_machine_version(command.machine_version)
            case c.FenceSlotMap():
                reply = self.fence.advance(command.partition_epoch, self.next_offset)
            case c.CorrectTime():
                reply = self._correct_time(command.stamp)
            case c.MarkIdle():
                reply = consuming.mark_idle(self, command)
            case c.SkipOffsets() | c.StageState() | c.FinishImport():
                reply = self._import(index, command) or c.Imported()
            case _:
                reply = self._note_for_mirrors(command)
        return reply, ()

    def _change_mqtt_session(self, command: c.ChangeMqttSession) -> c.Reply:
        """The command implies its machine version, which saves each new session an entry."""
        self._raise_machine_version(features.MQTT)
        now = c.Stamp(self.log_time_ms, self.wall_time_ms)
        return self.mqtt.apply(command.data, self.queues, self.stable_offset, now)

    def _raise_machine_version(self, version: int) -> None:
        if self.machine_version < version:
            self._set_machine_version(version)

    def _configure(self, settings: c.Settings) -> c.Configured:
        if settings.version > self.settings.version:
            self.settings = settings
        return c.Configured(self.settings)

    def _note_for_mirrors(self, command: c.Command) -> c.Noted:
        table = self.mirror
        match command:
            case c.RememberIds():
                self.dedup.remember(
                    command, self.settings, c.Stamp(self.log_time_ms, self.wall_time_ms)
                )
                return c.Noted()
            case c.AwaitPlaces():
                return c.Noted()
            case c.NoteDecision():
                # A participant that has no work must count as complete too.
                if not self.transactions.has_ended(key := (command.producer_id, command.number)):
                    table.decisions[key] = command.places
            case c.RequireCatalog():
                table.catalog_version = command.version
            case c.MoveCursor() if command.lineage:
                table.cursors[command.mirror] = replace(command, stamp=c.UNSTAMPED)
            case c.MoveCursor():
                table.cursors.pop(command.mirror, None)
            case _:
                raise AssertionError(f"no command: {command}")
        table.has_changed = True
        return c.Noted()

    def _import(
        self, index: int, command: c.SkipOffsets | c.StageState | c.FinishImport
    ) -> c.CommandRefused | None:
        """Once the import is complete, late and repeated commands change nothing."""
        if self.imports.is_complete:
            return None
        if isinstance(command, c.StageState):
            return self.imports.stage(command)
        if isinstance(command, c.FinishImport):
            return self._finish_import(command)
        if self.next_offset == command.first_offset < command.next_offset:
            if self.first_offset == self.next_offset:
                self.first_offset = command.next_offset
            elif not self.holes.add(Hole(self.next_offset, command.next_offset, 0, index, index)):
                return c.CommandRefused(c.Reason.BAD_REQUEST, "the records have too many gaps")
            self.next_offset = self.stable_offset = command.next_offset
            self.count_unused(command.next_offset - command.first_offset)
            for queue in self.queues if self.machine_version >= features.ACCOUNTS else ():
                queue.trim(self.first_offset)
        return None

    def _finish_import(self, command: c.FinishImport) -> c.CommandRefused | None:
        """Holes, sizes and the remote part describe this log, so only they stay."""
        try:
            state = self.restored(self.applied_index, self.imports.segments(command.sha256))
        except (ValueError, LookupError, AssertionError, struct.error) as error:
            return c.CommandRefused(c.Reason.BAD_REQUEST, f"the state cannot be restored: {error}")
        is_empty = state.first_offset == state.next_offset and self.first_offset == self.next_offset
        if not is_empty and (
            state.next_offset != self.next_offset or state.first_offset < self.first_offset
        ):
            return c.CommandRefused(c.Reason.BAD_REQUEST, "the state does not match the records")
        if state.entries.writers and not self.entries.is_active:
            text = f"entry ids need machine version {features.REDIS_STREAMS}"
            return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text)
        if state.entries.expiry.earliest_ms and self.machine_version < features.KEY_EXPIRY:
            text = f"the expiry of a key needs machine version {features.KEY_EXPIRY}"
            return c.CommandRefused(c.Reason.FEATURE_NOT_ENABLED, text)
        if state.machine_version >= features.ACCOUNTS:
            self._raise_machine_version(features.ACCOUNTS)
        if state.entries.is_active and self.entries.is_active:
            self.entries, self.idempotence = state.entries, state.idempotence
        transaction_steps.abort_transactions(state)
        if state.machine_version < features.UNDONE_ENTRIES <= self.machine_version:
            forget_earlier_aborts(state)
        self.first_offset, self.next_offset = state.first_offset, state.next_offset
        self.stable_offset = self.next_offset
        self._advance_clocks(c.Stamp(state.log_time_ms, state.wall_time_ms))
        state.producers.succeed(self.producers)
        state.positions.succeed(self.positions)
        self.settings, self.producers, self.dedup = state.settings, state.producers, state.dedup
        self.positions, self.queues, self.redrives = state.positions, state.queues, state.redrives
        self.mqtt = state.mqtt
        self.queues.context.machine_version = self.machine_version
        state.holes.copy_from(self.holes)  # the queues refer to that object
        self.holes = state.holes
        self.compacted, self.compaction = state.compacted, state.compaction
        self.compacted.forget_sizes()
        self.transactions.removals = state.transactions.removals
        self.origins.imported(self.machine_version, self.next_offset)
        state.accounts.succeed(self.accounts)
        self.accounts = state.accounts
        if state.machine_version < features.ACCOUNTS <= self.machine_version:
            activate_accounts(self)
        else:
            start_missing_accounts(self)
        self.imports.complete()
        self.mark_all_changed()
        return None

    def _advance_clocks(self, stamp: c.Stamp) -> None:
        if stamp.log_time_ms > self.log_time_ms:
            self.log_time_ms = stamp.log_time_ms
        if stamp.wall_time_ms > self.wall_time_ms:
            self.wall_time_ms = stamp.wall_time_ms

    def _correct_time(self, stamp: c.Stamp) -> c.Noted:
        now = c.Stamp(self.log_time_ms, stamp.wall_time_ms)
        if step_ms := self.wall_time_ms - now.wall_time_ms:
            self.time_corrections.add(
                now, step_ms, first_offset=self.first_offset, next_offset=self.next_offset
            )
        else:
            self.time_corrections.revoke_refuted(now)
        self.wall_time_ms = now.wall_time_ms
        self.compaction.restart_retention(now.wall_time_ms)
        self.transactions.correct_time(now.wall_time_ms)
        for queue in self.queues:
            queue.reschedule(now.wall_time_ms, step_ms)
        return c.Noted()

    def _expire_producers(self, command: c.ExpireProducers) -> c.ProducersExpired:
        ids = command.producer_ids
        assert len(ids) <= c.EXPIRE_PRODUCERS_MAX, f"{len(ids)} producers to expire at once"
        if writing := {producer_id for producer_id, _ in self.transactions.open}:
            ids = tuple(producer_id for producer_id in ids if producer_id not in writing)
        return c.ProducersExpired(
            self.producers.expire(ids, idle_ms=command.idle_ms, log_time_ms=self.log_time_ms)
        )

    def _set_machine_version(self, version: int) -> c.MachineVersionSet:
        c.check_machine_version(version)
        self.origins.upgrade(self.machine_version, version, self.queues, self.next_offset)
        if self.machine_version < features.UNDONE_ENTRIES <= version:
            forget_earlier_aborts(self)
        begins_accounts = self.machine_version < features.ACCOUNTS <= version
        self.machine_version = max(self.machine_version, version)
        if begins_accounts:
            activate_accounts(self)
        self.queues.context.machine_version = self.machine_version
        if self.machine_version >= features.REDIS_STREAMS and not self.entries.is_active:
            self.entries.activate(self.next_offset, self.wall_time_ms, self.time_corrections)
        return c.MachineVersionSet(self.machine_version)
