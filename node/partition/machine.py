"""Applies a partition's commands in order, deterministically and without I/O.

The same entries give the same state, replies and effects on every replica. A command that cannot be
carried out returns `CommandRefused` and changes only the clocks. A failed assertion is a bug in the
broker, and stops the replica.

The commands of a mirror have a `MirroredStamp`. While a partition is a mirror's *copy*, it repeats
the entries of its source in order, and refuses the commands of clients.
"""

from __future__ import annotations

from functools import partial

from cluster import features
from node.partition import appending, consuming, stream_skips, transaction_steps, trimming
from node.partition import commands as c
from node.partition.importing import apply_import
from node.partition.mirrors import copying, undoing
from node.partition.mirrors.notes import apply_note
from node.partition.mirrors.promotion import promote
from node.partition.mirrors.table import Role
from node.partition.partition import Partition
from node.partition.queues import resetting
from node.partition.redis_groups.steps import change_group
from node.partition.redis_streams.changes import add_entries, change_entries
from node.partition.upgrading import raise_machine_version, set_machine_version

_LOST_IDS_MAX = 1 << 32  # lease ids or generations that a lost majority may have issued
_DATED_COMMANDS = frozenset((c.Append, c.ChangeEntries, c.CorrectTime))
_READ_ONLY = c.CommandRefused(c.Reason.READ_ONLY, "the partition is a mirror's copy")
_NOT_NEXT = c.CommandRefused(c.Reason.OPERATION_CONFLICT, "it is not the next entry of the source")


class PartitionMachine(Partition):
    """Dispatches each command, and applies those that concern the partition as a whole."""

    def apply(self, index: int, term: int, command: c.Command) -> c.Outcome:
        """Applies the command of the entry at `index`. A command may depend on the entry's `term`,
        although none does yet."""
        assert index > self.applied_index, f"entry {index} after {self.applied_index}"
        self.applied_index = index
        if type(command.stamp) is c.MirroredStamp:
            return self._apply_mirrored(index, command.stamp.source_index, command)
        if type(command) is c.Offload:
            return trimming.offload(self, command.segment)
        if self.mirror.role == Role.COPY and type(command) is not c.RequireCatalog:
            return _READ_ONLY, ()
        return self._dispatch(index, command)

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

    # --- dispatching -----------------------------------------------------------------------------

    def _dispatch(self, index: int, command: c.Command) -> c.Outcome:
        """Applies the frequent commands, which are tested first because a `match` is slower."""
        self._advance_clocks(command.stamp)
        if command.stamp.ahead_ms and type(command) in _DATED_COMMANDS:
            self.append_time_ms = max(self.append_time_ms, command.stamp.date_ms)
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
        return self._dispatch_rare(index, command)

    def _dispatch_rare(self, index: int, command: c.Command) -> c.Outcome:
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
            case c.ChangeStreamFailures():
                reply = stream_skips.change_failures(self, command)
            case c.DropPositions():
                reply = consuming.drop_subscriptions(self, command.subscription_ids)
            case c.OpenQueue():
                raise_machine_version(self, command.machine_version)
                reply = consuming.open_queue(self, index, command)
            case c.SeekQueue():
                reply = consuming.seek(self, command)
            case c.PurgeQueue():
                reply = consuming.purge(self, command)
            case c.CancelRecords():
                reply = consuming.cancel(self, command)
            case c.Redrive() | c.EndRedrive():
                reply = consuming.redrive(self, command)
            case c.RefuseTransfer():
                reply = consuming.refuse_transfer(self, command)
            case c.Trim():
                return trimming.trim(self, command)
            case c.Compact() | c.EndCompaction():
                return trimming.compact(self, command)
            case c.ExpireProducers():
                reply = self._expire_producers(command)
            case c.Configure():
                reply = self._configure(command.settings)
            case c.SetMachineVersion():
                reply = set_machine_version(self, command.machine_version)
            case c.FenceSlotMap():
                reply = self.fence.advance(command.partition_epoch, self.next_offset)
            case c.CorrectTime():
                reply = self._correct_time(command.stamp)
            case c.MarkIdle():
                reply = consuming.mark_idle(self, command)
            case c.SkipOffsets() | c.StageState() | c.FinishImport():
                reply = apply_import(self, index, command)
            case _:
                reply = apply_note(self, command)
        return reply, ()

    # --- the commands of a mirror ----------------------------------------------------------------

    def _apply_mirrored(self, index: int, source_index: int, command: c.Command) -> c.Outcome:
        """Applies the source's entry at `source_index`, or with 0 a command of the mirror
        itself."""
        table = self.mirror
        if table.role == Role.PROMOTED:
            reply = c.Noted() if isinstance(command, c.Promote) else _NOT_NEXT
            return reply, ()
        table.role = Role.COPY
        table.has_changed = True
        if source_index:
            if table.copy_index or source_index != table.source_index + 1:
                return _NOT_NEXT, ()
            table.source_index = source_index
            return c.Noted(), self._repeat_source_entry(index, source_index, command)
        if isinstance(command, c.Promote):
            outcome = promote(self, command)
            set_machine_version(self, command.machine_version)
            return outcome
        if isinstance(command, c.BeginCopy):
            return copying.begin(self, index, command)
        if table.copy_index or isinstance(command, c.FinishCopy):
            return copying.fill(self, index, command)
        if isinstance(command, c.TruncateUndoLog):
            return c.Noted(), undoing.truncate(self, command)
        return self._dispatch(index, command)

    def _repeat_source_entry(
        self, index: int, source_index: int, command: c.Command
    ) -> tuple[c.Effect, ...]:
        """Applies the command under the source's index, which the state and later commands may
        name. Only the records are indexed in this log."""
        if isinstance(command, c.RequireCatalog | c.Offload):  # They concern only the source.
            return ()
        self.applied_index = source_index
        if self.mirror.undo_log is None:
            _, effects = self._dispatch(source_index, command)
        else:
            self._advance_clocks(command.stamp)  # A deferred command would not.
            dispatch = partial(self._dispatch, source_index, command)
            effects = undoing.repeat(self, self.mirror.undo_log, command, dispatch)
        self.applied_index = index
        for effect in effects:
            if type(effect) is c.RecordsAppended:
                effect.index = index
        return effects

    # --- the partition as a whole ----------------------------------------------------------------

    def _change_mqtt_session(self, command: c.ChangeMqttSession) -> c.Reply:
        """The command implies its machine version, which saves each new session an entry."""
        raise_machine_version(self, features.MQTT)
        now = c.Stamp(self.log_time_ms, self.wall_time_ms)
        return self.mqtt.apply(command.data, self.queues, self.stable_offset, now)

    def _configure(self, settings: c.Settings) -> c.Configured:
        if settings.version > self.settings.version:
            self.settings = settings
        return c.Configured(self.settings)

    def _advance_clocks(self, stamp: c.Stamp) -> None:
        if stamp.log_time_ms > self.log_time_ms:
            self.log_time_ms = stamp.log_time_ms
        if stamp.wall_time_ms > self.wall_time_ms:
            self.wall_time_ms = stamp.wall_time_ms
        if stamp.wall_time_ms > self.append_time_ms:
            self.append_time_ms = stamp.wall_time_ms

    def _correct_time(self, stamp: c.Stamp) -> c.Noted:
        """Sets the wall time and the dates back to those of the stamp, or revokes corrections that
        proved wrong."""
        now = c.Stamp(self.log_time_ms, stamp.wall_time_ms)
        step_ms = self.wall_time_ms - now.wall_time_ms
        if date_step_ms := self.append_time_ms - stamp.date_ms:
            self.time_corrections.add(
                c.Stamp(self.log_time_ms, stamp.date_ms),
                date_step_ms,
                first_offset=self.first_offset,
                next_offset=self.next_offset,
            )
        else:
            self.time_corrections.revoke_refuted(now)
        self.wall_time_ms = now.wall_time_ms
        self.append_time_ms = stamp.date_ms
        self.compaction.restart_retention(now.wall_time_ms)
        self.transactions.correct_time(now.wall_time_ms)
        for queue in self.queues:
            resetting.reschedule(queue, now.wall_time_ms, step_ms)
        return c.Noted()

    def _expire_producers(self, command: c.ExpireProducers) -> c.ProducersExpired:
        ids = command.producer_ids
        assert len(ids) <= c.EXPIRE_PRODUCERS_MAX, f"{len(ids)} producers to expire at once"
        in_transaction = {producer_id for producer_id, _ in self.transactions.open}
        if in_transaction:
            ids = tuple(producer_id for producer_id in ids if producer_id not in in_transaction)
        return c.ProducersExpired(
            self.producers.expire(ids, idle_ms=command.idle_ms, log_time_ms=self.log_time_ms)
        )
