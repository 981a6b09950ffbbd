"""Applies the log of a shared Raft group, which hosts the partitions of many topics.

A Raft group for each of a million small queues would cost too much, so such a partition is an
*instance* in a shared group, identified by its topic's number. Instances are stored in *pages*, the
on-disk part of the group's checkpoint, and are loaded on demand. The group also has a partition of
its own, without records. shared_entries.py lists the types of log entries.

A new leader cannot load every instance to look for work, so the log gives each one a state:

    awake    It may have work, and a new leader loads it.
    parked   It has no work before its due time.
    sealed   It is moving to a group of its own, and can only be deleted.

For example, a queue's messages expire after a minute:

    entry                                             state afterwards
    A command appends a message at 12:00.             awake
    The leader parks the idle instance until 12:01.   parked, due at 12:01
    A command marked `stays_parked` appends another.  parked, due at 12:01
    The leader wakes it at 12:01.                     awake

All replicas agree on these states, on the due times (due_index.py) and on the sizes
(instance_sizes.py). They differ in what they have in memory (instance_cache.py), and only the
leader knows what it has proposed (shared_leadership.py). Neither may affect a command's result.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from cluster import features
from cluster.interfaces import (
    CheckpointMeta,
    Engine,
    EngineReader,
    Entry,
    EntryKind,
    FrozenState,
    WriteBatch,
)
from cluster.pages import Pages
from node.partition.commands import Append, Command, CommandRefused, Deliver
from node.partition.machine import PartitionMachine
from node.store.replica import atomic_entries, codec, retained_entries
from node.store.replica.copy_receipts import note_receipt
from node.store.replica.differences import SharedDifferences, stored_heads
from node.store.replica.due_index import DueIndex
from node.store.replica.instance import (
    InstanceStore,
    head_name,
    saved_machine,
    unswept_name,
)
from node.store.replica.instance_budget import InstanceBudget
from node.store.replica.instance_cache import STATE, InstanceCache
from node.store.replica.instance_index import InstanceIndex
from node.store.replica.instance_sizes import InstanceSizes
from node.store.replica.retained_entries import Reference, RetainedEntries, is_worth_a_reference
from node.store.replica.shared_entries import (
    ADDRESS,
    CHANGES,
    FOR_INSTANCE,
    FOR_INSTANCES,
    RecentIndexes,
    command_at,
)
from node.store.replica.shared_leadership import NOTHING_PROPOSED, SharedLeadership
from node.store.replica.store import PartitionStore, is_recovery
from node.store.replica.tiered import FrozenWithPages
from node.store.replica.transfers import RecentTransfers, marks_of, may_transfer
from node.store.storage.checkpoints import CheckpointStore
from node.store.storage.record_index import OFFSET_MAX, RecordRow
from node.v1.shared_pb2 import (
    AddressedCommand,
    InstanceChanges,
    InstanceCommands,
    InstanceHead,
    InstanceImage,
    SharedGroupState,
)

# A small entry can have many commands, so Raft's limits on entries and bytes do not bound the work
# of a turn or of a replay. A command counts once more for each _COMMAND_BYTES that it copies.
COMMANDS_PER_TURN = 128
COMMANDS_PER_CHECKPOINT = 4_096
_COMMAND_BYTES = 16 << 10
_row_fields = attrgetter(*RecordRow._fields)
_batch_index = attrgetter("batch_place")


class ParkedChange(NamedTuple):
    """Describes what a command has added to a parked instance. `due_at_ms` is 0 if unchanged."""

    store: InstanceStore
    records: int
    stored_bytes: int
    due_at_ms: int


class SharedStore(PartitionStore):
    """Implements Machine for a shared group. `id_of` maps a topic's number to its instance's id.

    On the leader, shared/reconciler.py sets these hooks:

    - `log_parking` logs the pending due times in `leadership.parking` at once.
    - `on_parked_change` is called after a command that has left its instance parked.
    - `on_import` receives the id of an instance that was filled from an image (instance_images.py).
    """

    differences: SharedDifferences

    def __init__(
        self,
        *,
        reader: Engine,
        checkpoints: CheckpointStore,
        id_of: Callable[[int], int],
        budget: InstanceBudget,
        **arguments: Any,
    ) -> None:
        super().__init__(reader=reader, **arguments)
        self.id_of = id_of
        self.budget = budget
        self.read_entry = self._log.entry
        self._engine = reader
        self._checkpoints = checkpoints
        self._arguments = {  # for each InstanceStore
            name: value
            for name, value in arguments.items()
            if name not in ("group_id", "is_only_partition")
        }

        # The state that follows from the log.
        self.awake: dict[int, None] = {}
        self.sealed: dict[int, int] = {}  # the term in which each was sealed
        self.aborted_entries = deque[int](maxlen=atomic_entries.ABORTED_ENTRIES_MAX)
        self.pages = Pages()
        self.pages.attach(checkpoints)
        self.sizes = InstanceSizes(self.pages)
        self.retained = RetainedEntries(reader, arguments["log"], checkpoints)
        self.differences = SharedDifferences(reader, checkpoints, self.retained, self._adopt_state)
        self.transfers = RecentTransfers()
        self.recent = RecentIndexes()
        self._recoveries = 0  # the number of forced recoveries of the group
        self.due = DueIndex(self.pages)

        # The state of this replica alone.
        self.cache = InstanceCache(self.pages, budget, self.clock.node_clock, self._read)
        self.leadership = self._new_leadership(0)
        self._written: list[InstanceStore] = []  # in this turn
        self._unsaved_commands = 0  # of entries for several instances, since the last checkpoint
        checkpoints.usage.live_bytes = self.cache.disk_bytes

        self.log_parking: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        self.on_parked_change: Callable[[ParkedChange], None] = lambda _change: None
        self.on_import: Callable[[int], None] = lambda _group_id: None

    # --- commands --------------------------------------------------------------------------------

    def apply(self, entries: Sequence[Entry], batch: WriteBatch) -> list[object]:
        replies = list[object]()
        turn_end = self._unsaved_commands + COMMANDS_PER_TURN
        latest: InstanceStore | None = None  # the instance of the previous entry
        for entry in entries:
            if self._unsaved_commands >= turn_end:
                break
            data = entry.data
            tag = data[0] if entry.kind == EntryKind.COMMAND else 0
            self.recent.counts.append(0)
            previous = latest
            latest = None
            if tag == FOR_INSTANCE:
                self.machine.skip(entry.index)
                _, number = ADDRESS.unpack_from(data)
                if previous is not None and previous.number == number:
                    store = previous
                else:
                    store = self.cache.load(number, for_update=True)
                latest = store
                data = data[ADDRESS.size :]
                self.awake[store.number] = None
                store.applied_bytes += len(data)
                command = entry.command[0] if entry.command else codec.decode(data)
                entry.command = None
                reference = None
                if entry.size >= retained_entries.REFERENCED_BYTES_MIN:
                    reference = self._reference(entry, command, command_index=0, copies=1)
                replies.append([self._apply_to(store, entry, reference or data, command, batch)])
            elif tag == FOR_INSTANCES:
                self.machine.skip(entry.index)
                replies.append(self._apply_commands(entry, data, batch))
            elif tag == CHANGES:
                self.machine.skip(entry.index)
                self._change(InstanceChanges.FromString(bytes(data[1:])), entry.term, batch)
                replies.append(None)
            else:
                replies += super().apply((entry,), batch)
                if not tag and is_recovery(entry, self._log.term(entry.index - 1)):
                    self._recoveries += 1
                    for store in self.cache.loaded():
                        self._follow_recoveries(store, batch)
            if self.retained.referrers:
                self.retained.retain(batch, entry)
        for store in self._written:
            store.index.end_batch()
        self._written = []
        self.recent.prune()
        for listener in self.apply_listeners:
            listener()
        return replies

    def _reference(
        self, entry: Entry, command: Command, *, command_index: int, copies: int
    ) -> Reference | None:
        """Returns a reference to the command in the log, or None if the instance should copy it.
        `copies` is the number of the entry's commands that share its batch."""
        if type(command) is not Append or self.machine.machine_version < features.BATCH_REFERENCES:
            return None
        if not is_worth_a_reference(len(command.batch), copies, entry.size):
            return None
        return Reference(entry.index, entry.term, command_index)

    def _apply_to(
        self,
        store: InstanceStore,
        entry: Entry,
        data: bytes | memoryview | Reference,
        command: Command,
        batch: WriteBatch,
    ) -> object:
        """Applies a command to an instance that was loaded for update, and returns its reply."""
        number = store.number
        assert number not in self.sealed, f"a command for the sealed instance {number}"
        may_write_rows = type(command) is not Deliver
        if may_write_rows:
            self._written.append(store)
        marks = marks_of(store.machine) if may_transfer(command) else None
        serial = store.machine.compacted.serial
        reply = store.apply_command(entry, data, command, batch)
        self.recent.indexes.append(store.machine.applied_index)
        self.recent.written.append(number if may_write_rows else 0)
        self.recent.counts[-1] += 1
        if marks is not None:
            self.transfers.note(number, entry.index, marks, store.machine)
        if store.machine.compacted.serial > serial:
            self._request_sweep(number, serial)
        return reply

    def _request_sweep(self, number: int, serial: int) -> None:
        if self.pages.get(unswept_name(number)) is None:
            self.pages.put(unswept_name(number), serial.to_bytes(8))

    def _apply_commands(
        self, entry: Entry, entry_data: bytes | memoryview, batch: WriteBatch
    ) -> list[object]:
        """Applies an entry for several instances, and returns the reply to each command."""
        message = InstanceCommands.FromString(bytes(entry_data[1:]))
        decoded = entry.command  # The proposer has the commands already.
        entry.command = None
        if message.images:
            self._import(entry, message, batch)
            # This ends the turn, because later commands must find the rows in the engine.
            self._unsaved_commands += COMMANDS_PER_TURN
            return []
        batches = message.batches[:]
        commands = message.commands[:]
        batch_indexes = list(map(_batch_index, commands))
        now_ms = self.clock.node_clock.monotonic_ms()
        refused = None
        if message.HasField("atomic"):
            decoded = decoded or [codec.decode(addressed.header) for addressed in commands]
            if refused := self._check_atomic(message, decoded):
                self.aborted_entries.append(entry.index)
                decoded = [atomic_entries.SKIPPED] * len(commands)
        replies = []
        for command_index, addressed in enumerate(commands):
            header = addressed.header
            records = batches[batch_indexes[command_index]]
            command = decoded[command_index] if decoded else codec.decode(header)
            reference = None
            if type(command) is Append:
                command.batch = records
            if len(records) >= retained_entries.REFERENCED_BYTES_MIN:
                count = batch_indexes.count(batch_indexes[command_index])
                reference = self._reference(
                    entry, command, command_index=command_index, copies=count
                )
            data = header if reference else header + records
            store = self.cache.load(addressed.number, now_ms, for_update=True)
            machine = store.machine
            before = machine.first_offset, machine.next_offset, machine.stored_bytes_ever
            replies.append(self._apply_to(store, entry, reference or data, command, batch))
            if addressed.stays_parked:
                self._update_parked(store, addressed, *before)
            else:
                self.awake[store.number] = None
            if (proposed := self.leadership.proposed.get(store.number)) is None:
                store.applied_bytes += len(header) + len(records)
            elif proposed.last_index <= store.machine.applied_index:
                del self.leadership.proposed[store.number]
            self._unsaved_commands += 1 + len(data) // _COMMAND_BYTES
        if message.HasField("receipt"):
            note_receipt(self.machine, message.receipt, replies)
        if self._unsaved_commands >= COMMANDS_PER_CHECKPOINT:
            self.pages.request_checkpoint()
        return [refused] * len(replies) if refused else replies

    def _check_atomic(
        self, message: InstanceCommands, commands: Sequence[Command]
    ) -> CommandRefused | None:
        """Returns why an atomic entry is aborted, or None if all its commands will be accepted."""
        log_time_ms = message.atomic.log_time_ms
        # The release of a hold that has expired by this time must fail, even under a new leader.
        self.machine.log_time_ms = max(self.machine.log_time_ms, log_time_ms)
        numbers = [addressed.number for addressed in message.commands]
        if atomic_entries.is_held(self.machine, numbers, log_time_ms):
            return atomic_entries.HELD
        machines = (self.instance(number).machine for number in numbers)
        return atomic_entries.first_refusal(zip(machines, commands, strict=True))

    def knows_aborts_from(self, index: int) -> bool:
        """Returns whether `aborted_entries` has all aborted entries from this index on."""
        aborted = self.aborted_entries
        return len(aborted) < atomic_entries.ABORTED_ENTRIES_MAX or aborted[0] <= index

    # --- imports ---------------------------------------------------------------------------------

    def _import(self, entry: Entry, message: InstanceCommands, batch: WriteBatch) -> None:
        """Stores each image. If its instance is loaded or the group has had a forced recovery, it
        applies the image's commands instead."""
        command_indexes = range(0)  # the positions of the image's commands in the entry
        for image in message.images:
            size = image.size
            number = size.number
            command_indexes = range(
                command_indexes.stop, command_indexes.stop + image.head.applied_index
            )
            if self.cache.is_loaded(number) or self._recoveries:
                store = self.cache.load(number, for_update=True)
                for command_index in command_indexes:
                    data = command_at(message, command_index)
                    self._apply_to(store, entry, data, codec.decode(data), batch)
            else:
                commands = [
                    command_at(message, command_indexes[row.entry_index - 1]) for row in image.rows
                ]
                self._store_image(entry, image, commands, batch)
            self.sizes.set(number, size.namespace, size.stored_bytes)
            if size.backlog_records:
                self.sizes.set_backlog(number, size.backlog_records)
            if self.leadership.proposed.get(number, NOTHING_PROPOSED).last_index == len(
                command_indexes
            ):
                del self.leadership.proposed[number]
            if self.leader_term:
                self.on_import(self.id_of(number))

    def _store_image(
        self, entry: Entry, image: InstanceImage, commands: list[bytes], batch: WriteBatch
    ) -> None:
        """Writes a precomputed instance. `commands` has the append of each of its index rows."""
        number = image.size.number
        index = self._new_index(number, is_new=True)
        for row, command in zip(image.rows, commands, strict=True):
            index.put(batch, RecordRow(*_row_fields(row)), command)
        for name, data in zip(image.page_names, image.pages, strict=True):
            self.pages.put(name, data)
        head = image.head
        head.group_index = entry.index
        self.pages.put(head_name(number), head.SerializeToString())
        self.cache.count_imported(head.saved_bytes)
        self.recent.indexes.extend(range(1, head.applied_index + 1))
        self.recent.written.extend([number] * head.applied_index)
        self.recent.counts[-1] += head.applied_index
        if image.is_transfer:
            self.transfers.add(self.transfers.letters, number, entry.index)

    # --- parking, sealing and deletion -----------------------------------------------------------

    def _change(self, changes: InstanceChanges, term: int, batch: WriteBatch) -> None:
        for size in changes.sizes:
            if size.number in self.awake:
                self.sizes.set(size.number, size.namespace, size.stored_bytes)
                self.sizes.set_backlog(size.number, size.backlog_records)
        for number, due_at_ms in zip(changes.parked, changes.due_at_ms, strict=True):
            if self._may_park(number):
                self.awake.pop(number, None)
                self.due.set(number, due_at_ms)
        self.awake.update(dict.fromkeys(changes.woken))
        for number in changes.sealed:
            # Even an instance that has had no command is saved.
            self.cache.load(number, for_update=True).complete()
            self.sealed.setdefault(number, term)
            self._retire(number)
        for number in changes.deleted:
            self._delete(number, batch)

    def _update_parked(
        self,
        store: InstanceStore,
        addressed: AddressedCommand,
        first_offset: int,
        next_offset: int,
        stored_bytes_ever: int,
    ) -> None:
        """Updates a parked instance's size and due time, given its machine's values before the
        command."""
        number = store.number
        machine = store.machine
        records = machine.next_offset - next_offset
        size = machine.stored_bytes_ever - stored_bytes_ever
        if records:
            backlog = records if addressed.has_subscriptions else 0
            self.sizes.grow(number, addressed.namespace, size, backlog)
        due_at_ms = addressed.due_at_ms
        if machine.first_offset > first_offset:  # Only the leader can measure what is left.
            self.awake[number] = None
            due_at_ms = machine.wall_time_ms
        if due_at_ms and 0 < self.due.time_ms(number) <= due_at_ms:
            due_at_ms = 0  # It is already due by then.
        if due_at_ms:
            self.due.set(number, due_at_ms)
        if self.leader_term:
            self.on_parked_change(ParkedChange(store, records, size, due_at_ms))

    def _may_park(self, number: int) -> bool:
        """Returns False if the instance was deleted or sealed after its parking was proposed."""
        if number in self.sealed:
            return False
        return number in self.awake or self.cache.exists(number) or self.due.time_ms(number) > 0

    def _retire(self, number: int) -> None:
        """Ends the use of a sealed or deleted instance, and removes it from the group's indexes."""
        self.cache.end_use(number)
        self.awake.pop(number, None)
        self.due.set(number, 0)
        self.sizes.set(number)
        self.sizes.set_backlog(number, 0)

    def _delete(self, number: int, batch: WriteBatch) -> None:
        self._retire(number)
        self.sealed.pop(number, None)
        # After a forced recovery, even an instance without commands may have abandoned rows.
        if self.cache.is_loaded(number) or self.cache.exists(number) or self._recoveries:
            store = self.cache.delete(number)
            index = store.index if store else self._new_index(number)
            index.delete(batch, 0, OFFSET_MAX)

    # --- the log, checkpoints and leadership -----------------------------------------------------

    @property
    def is_watched(self) -> bool:
        return bool(self.cache.held)

    def live_index(self) -> int:
        return min(self.retained.first_index, self.machine.applied_index + 1)

    def history(self, reader: EngineReader, above: int) -> Iterator[tuple[int, bytes, bytes]]:
        return ((index, b"", b"") for index in self.retained.indexes(reader, above))

    def finished_bytes(self, below: int) -> int:
        """Counts all entries of the tail as deletable, since they are checked only after leaving
        it."""
        first = max(self._log.first_index, self.live_index())
        return self._log.bytes_between(first, below - 1) if first < below else 0

    def take_finished(self, below: int, count_max: int) -> list[tuple[int, int, int]]:
        """Returns no entries to delete, because `retained` deletes those from the live index on."""
        self._reclaimer.forget_finished()
        return []

    def freeze(self) -> FrozenState:
        state = SharedGroupState(
            awake=self.awake,
            recoveries=self._recoveries,
            sealed=self.sealed,
            seal_terms=self.sealed.values(),
            aborted_entries=self.aborted_entries,
        )
        self._unsaved_commands = 0
        saved = self.cache.freeze(state, self.machine.applied_index)
        return FrozenWithPages(super().freeze(), chain(self.pages.freeze(), saved))

    def _adopt(self, meta: CheckpointMeta | None, machine: PartitionMachine) -> None:
        self.cache.end_uses()
        self.pages.reset()
        self.retained.reset()
        self.transfers = RecentTransfers(meta.index if meta else 0)
        self.recent = RecentIndexes()
        self._adopt_state(SharedGroupState.FromString(self.pages.get(STATE) or b""))
        self.cache.reset()
        super()._adopt(meta, machine)

    def _adopt_state(self, state: SharedGroupState) -> None:
        self.cache.adopt_size(state.saved_bytes)
        # `leadership` refers to `awake` and `sealed`, so they are changed in place.
        self.awake.clear()
        self.awake.update(dict.fromkeys(state.awake))
        self.sealed.clear()
        self.sealed.update(zip(state.sealed, state.seal_terms, strict=True))
        self._recoveries = state.recoveries
        self.aborted_entries = deque(state.aborted_entries, atomic_entries.ABORTED_ENTRIES_MAX)

    def set_leader_term(self, term: int) -> None:
        """Passes the term on to the held instances. The others never lead."""
        self.leadership = self._new_leadership(term)
        super().set_leader_term(term)
        for store, end_use in list(self.cache.held.values()):
            if store.machine.applied_index and not (term and store.due_upgrade()):
                store.set_leader_term(term)
            else:
                end_use()  # The next use loads it again, which proposes its opening.

    def _new_leadership(self, term: int) -> SharedLeadership:
        return SharedLeadership(term, self.cache, self.due, awake=self.awake, sealed=self.sealed)

    # --- access to instances ---------------------------------------------------------------------

    def instance(self, number: int) -> InstanceStore:
        """Returns an instance, which is empty if it has had no command. Raises CorruptRow."""
        store = self.cache.load(number)
        store.complete()
        return store

    def numbers(self) -> Iterator[int]:
        """Yields the instances of the stored checkpoint. Raises CorruptRow."""
        heads = stored_heads(self._checkpoints, self._engine)
        return (number for number, head in heads if head is not None)

    def delete_bodies(self, number: int, first: int, end: int) -> None:
        """Frees a range of offsets before their trim is applied (missed_trims.py). Raises
        CorruptRow."""
        index = self._new_index(number)
        if not (offsets := index.whole_batches(first, end)):
            return
        batch = self._engine.new_batch()
        if index.delete_bodies(batch, offsets.start, offsets.stop):
            self._engine.write(batch)
        head = InstanceHead.FromString(self.pages.get(head_name(number)) or b"")
        machine = saved_machine(number, head, self.pages.get)
        share = len(offsets) / max(len(offsets), machine.next_offset - machine.first_offset)
        self.cache.count_freed(number, first, int(head.saved_bytes * share))

    def key_prefix(self, number: int) -> bytes:
        """Returns the key of an instance's head in the engine, until the next catch-up."""
        return self._checkpoints.page_key(head_name(number))

    def _read(self, number: int) -> InstanceStore:
        data = self.pages.get(head_name(number))
        # A new instance follows all recoveries too, since the lost replicas may have created it.
        store = InstanceStore(
            number,
            InstanceHead.FromString(data or b""),
            self.pages,
            group_id=self.id_of(number),
            reader=self._engine,
            index=self._new_index(number, is_new=data is None),
            **self._arguments,
        )
        if store.recoveries < self._recoveries:
            batch = self._engine.new_batch()
            self._follow_recoveries(store, batch)
            self._engine.write(batch)
        return store

    def _new_index(self, number: int, *, is_new: bool = False) -> InstanceIndex:
        prefix = self.key_prefix(number)
        return InstanceIndex(
            self._engine, prefix, self.read_entry, retained=self.retained, is_new=is_new
        )

    def _follow_recoveries(self, store: InstanceStore, batch: WriteBatch) -> None:
        """Applies to an instance the forced recoveries of the group that it has not seen yet."""
        if store.number in self.sealed:
            return  # All copies of it must be equal, whenever they are made.
        for _ in range(self._recoveries - store.recoveries):
            store.machine.lost_majority()
        store.recoveries = self._recoveries
        # A catch-up may have copied the rows of entries that the recovery has abandoned.
        # The survey of a running one has deleted those, and its own rows must stay.
        if self.differences.base_index != self.machine.applied_index:
            store.index.delete(batch, store.machine.next_offset, OFFSET_MAX)
