"""The state machine of a shared Raft group, which hosts the partitions of many topics.

Each instance is identified by its topic's number and stored in *pages*, the on-disk part of the
group's checkpoint. Applying a command loads as much of its instance as it needs, and after the next
checkpoint that can be unloaded again. What a replica has loaded never changes a result. The group
also has a partition of its own, without records. shared_entries.py lists the types of log entries.

An instance is *awake* from a command or a wake-up until the leader *parks* it with the time of its
next work. A command can also leave it parked, and only bring that time forward. A new leader
therefore loads only those that are awake or due. A *sealed* instance is moving to a group of its
own, and can only be deleted. Besides the pages of instance.py, instance_sizes.py and
retained_entries.py, the group has these:

    g                                    SharedGroupState
    d  wall time u64, topic number u64   empty; orders the parked instances by due time
    w  topic number u64                  the instance's due time
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from heapq import nlargest
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

from cluster import features
from cluster.interfaces import (
    CheckpointMeta,
    CorruptRow,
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
from node.partition.state import FrozenPartition
from node.store.replica import atomic_entries, codec, retained_entries
from node.store.replica.copy_receipts import note_receipt
from node.store.replica.differences import SharedDifferences, stored_heads
from node.store.replica.instance import (
    InstanceStore,
    Segment,
    head_name,
    saved_machine,
    segment_name,
    unswept_name,
)
from node.store.replica.instance_budget import InstanceBudget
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

STATE = b"g"
# A checkpoint is requested after this many loads, which bounds memory and the work of a replay.
LOADS_PER_CHECKPOINT = 128
# The unused instances that `unload_unused` keeps, as far as the memory budget allows:
REUSE_MS = 60_000  # those that were read from disk and were used within this time,
SPARE_INSTANCES = 64  # and this many of the most recently used.
# Up to SPARE_INSTANCES large ones stay this long even beyond the budget, as they are slow to load.
_LARGE_KEPT_MS = 60_000
# A small entry can have many commands, so Raft's limits on entries and bytes do not bound the work
# of a turn or of a replay. A command counts once more for each _COMMAND_BYTES that it copies.
COMMANDS_PER_TURN = 128
COMMANDS_PER_CHECKPOINT = 4_096
_COMMAND_BYTES = 16 << 10
_row_fields = attrgetter(*RecordRow._fields)
_batch_index = attrgetter("batch_place")


class Proposed(NamedTuple):
    """An instance's commands in flight: their last index, and upper bounds of their size."""

    last_index: int = 0
    records: int = 0
    batch_bytes: int = 0


NOTHING_PROPOSED = Proposed()


class ParkedChange(NamedTuple):
    """Describes what a command has added to a parked instance. `due_at_ms` is 0 if unchanged."""

    store: InstanceStore
    records: int
    stored_bytes: int
    due_at_ms: int


class SharedStore(PartitionStore):
    """Implements Machine for a shared group. `id_of` maps a topic's number to its instance's id.

    On the leader, shared/reconciler.py sets these hooks:

    - `log_parking` logs the pending due times in `parking` at once.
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

        # The leader's state. `may_create` is set once its catalog is current, because with an older
        # one it could take a deleted instance for a new one.
        self.may_create = False
        self.proposed: dict[int, Proposed] = {}  # for instances that were not held
        self.openings: dict[int, asyncio.Future[object]] = {}  # first commands in flight
        self.parking: dict[int, int] = {}  # the due times that are yet to be logged
        self.log_parking: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        self.on_parked_change: Callable[[ParkedChange], None] = lambda _change: None
        self.on_import: Callable[[int], None] = lambda _group_id: None

        # The instances in memory. `held` has those that this node's services use, each with the
        # function that ends that use. Only they follow the group's leadership.
        self._loaded: OrderedDict[int, InstanceStore] = OrderedDict()  # in LRU order
        self.held: dict[int, tuple[InstanceStore, Callable[[], None]]] = {}
        self._written: list[InstanceStore] = []  # in this turn
        self._saving: dict[int, InstanceStore] = {}  # by the checkpoint that is being built

        # The size of all saved instances, and what has happened since the last checkpoint.
        self._saved_bytes = 0
        self._imported_bytes = 0
        self._loads = 0
        self._unsaved_commands = 0  # of entries for several instances
        self._changed: dict[int, InstanceStore] = {}
        self._deleted: list[tuple[int, InstanceStore | InstanceHead]] = []
        self._freed_bytes: dict[tuple[int, int], int] = {}  # by `delete_bodies`, for each range
        checkpoints.usage.live_bytes = self.disk_bytes

    @property
    def loaded_count(self) -> int:
        return len(self._loaded)

    def memory_bytes(self) -> int:
        """Estimates the memory of the loaded instances."""
        return sum(store.memory_bytes() for store in self._loaded.values())

    def disk_bytes(self) -> int:
        """Estimates the space of all instances, as of the applied index."""
        unsaved = (self._saving | self._changed).values()
        growth = sum(store.disk_bytes() - store.saved_bytes for store in unsaved)
        deleted_bytes = sum(gone.saved_bytes for _, gone in self._deleted)
        deleted_bytes += sum(self._freed_bytes.values())
        return max(0, self._saved_bytes + growth + self._imported_bytes - deleted_bytes)

    # --- cluster.interfaces.Machine --------------------------------------------------------------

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
                    store = self.partial_instance(number)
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
                    for store in self._loaded.values():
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
        number = store.number
        assert number not in self.sealed, f"a command for the sealed instance {number}"
        self._changed[number] = store
        if type(command) is not Deliver:  # That writes no rows.
            self._written.append(store)
        marks = marks_of(store.machine) if may_transfer(command) else None
        serial = store.machine.compacted.serial
        reply = store.apply_command(entry, data, command, batch)
        self.recent.indexes.append(store.machine.applied_index)
        self.recent.counts[-1] += 1
        if marks is not None:
            self.transfers.note(number, entry.index, marks, store.machine)
        if store.machine.compacted.serial > serial:
            self._request_sweep(number, serial)
        return reply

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
            store = self.partial_instance(addressed.number, now_ms)
            machine = store.machine
            before = machine.first_offset, machine.next_offset, machine.stored_bytes_ever
            replies.append(self._apply_to(store, entry, reference or data, command, batch))
            if addressed.stays_parked:
                self._update_parked(store, addressed, *before)
            else:
                self.awake[store.number] = None
            if (proposed := self.proposed.get(store.number)) is None:
                store.applied_bytes += len(header) + len(records)
            elif proposed.last_index <= store.machine.applied_index:
                del self.proposed[store.number]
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
            if number in self._loaded or self._recoveries:
                store = self.partial_instance(number)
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
            if self.proposed.get(number, NOTHING_PROPOSED).last_index == len(command_indexes):
                del self.proposed[number]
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
        self._imported_bytes += head.saved_bytes
        self.recent.indexes.extend(range(1, head.applied_index + 1))
        self.recent.counts[-1] += head.applied_index
        if image.is_transfer:
            self.transfers.add(self.transfers.letters, number, entry.index)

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
        if due_at_ms and 0 < self.due_at_ms(number) <= due_at_ms:
            due_at_ms = 0  # It is already due by then.
        if due_at_ms:
            self._set_due(number, due_at_ms)
        if self.leader_term:
            self.on_parked_change(ParkedChange(store, records, size, due_at_ms))

    def command_count(self, number: int) -> int:
        """Returns an instance's applied index without loading it. Raises CorruptRow."""
        if (store := self._loaded.get(number)) is not None:
            return store.machine.applied_index
        return InstanceHead.FromString(self.pages.get(head_name(number)) or b"").applied_index

    def _request_sweep(self, number: int, serial: int) -> None:
        if self.pages.get(unswept_name(number)) is None:
            self.pages.put(unswept_name(number), serial.to_bytes(8))

    @property
    def is_watched(self) -> bool:
        return bool(self.held)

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
        self._saved_bytes += self._imported_bytes
        self._imported_bytes = 0
        self._freed_bytes = {}
        self._saving = self._changed
        self._changed = {}
        self._loads = 0
        self._unsaved_commands = 0
        deleted, self._deleted = self._deleted, []
        frozen = [(store, store.machine.freeze()) for store in self._saving.values()]
        saved = self._save(deleted, frozen, state, self.machine.applied_index)
        return FrozenWithPages(super().freeze(), chain(self.pages.freeze(), saved))

    def _save(
        self,
        deleted: Sequence[tuple[int, InstanceStore | InstanceHead]],
        frozen: list[tuple[InstanceStore, FrozenPartition]],
        state: SharedGroupState,
        index: int,
    ) -> Iterator[Segment]:
        """Yields the pages of a checkpoint: deleted instances, changed ones, and the group's
        state."""
        for number, gone in deleted:
            self._saved_bytes -= gone.saved_bytes
            for name in gone.paged_names:
                yield self.pages.add_frozen(segment_name(number, name), None)
        while frozen:
            store, changes = frozen.pop()
            size = store.disk_bytes()
            self._saved_bytes += size - store.saved_bytes
            store.saved_bytes = size
            head = InstanceHead(recoveries=state.recoveries, group_index=index, saved_bytes=size)
            yield from store.save_under(head, changes, self.pages)
            del self._saving[store.number]
        state.saved_bytes = max(0, self._saved_bytes)
        yield self.pages.add_frozen(STATE, state.SerializeToString())
        self.unload_unused()

    def _adopt(self, meta: CheckpointMeta | None, machine: PartitionMachine) -> None:
        self.end_uses()
        self.pages.reset()
        self.retained.reset()
        self.transfers = RecentTransfers(meta.index if meta else 0)
        self.recent = RecentIndexes()
        self._adopt_state(SharedGroupState.FromString(self.pages.get(STATE) or b""))
        self._imported_bytes = 0
        self._freed_bytes = {}
        self._loaded = OrderedDict()
        self._changed = {}
        self._deleted = []
        super()._adopt(meta, machine)

    def _adopt_state(self, state: SharedGroupState) -> None:
        self._saved_bytes = state.saved_bytes
        self.awake = dict.fromkeys(state.awake)
        self._recoveries = state.recoveries
        self.sealed = dict(zip(state.sealed, state.seal_terms, strict=True))
        self.aborted_entries = deque(state.aborted_entries, atomic_entries.ABORTED_ENTRIES_MAX)

    def set_leader_term(self, term: int) -> None:
        super().set_leader_term(term)
        self.may_create = False
        self.proposed = {}
        self.openings = {}
        self.parking = {}
        for store, end_use in list(self.held.values()):
            if store.machine.applied_index and not (term and store.due_upgrade()):
                store.set_leader_term(term)
            else:
                end_use()  # The next use loads it again, which proposes its opening.

    def end_uses(self) -> None:
        for _, end_use in list(self.held.values()):
            end_use()

    # --- instances -------------------------------------------------------------------------------

    def instance(self, number: int) -> InstanceStore:
        """Returns an instance, which is empty if it has had no command. Raises CorruptRow."""
        store = self.partial_instance(number)
        store.complete()
        return store

    def partial_instance(self, number: int, now_ms: int = 0) -> InstanceStore:
        """Works like `instance`, but the machine may be a PartialMachine. A caller that knows the
        monotonic time passes it."""
        if (store := self._loaded.get(number)) is not None:
            self._loaded.move_to_end(number)
        else:
            self._loads += 1
            if self._loads % LOADS_PER_CHECKPOINT == 0:
                if self._changed:
                    self.pages.request_checkpoint()
                else:
                    self.unload_unused()
            store = self._read(number)
            self._loaded[number] = store
        store.used_at_ms = now_ms or self.clock.node_clock.monotonic_ms()
        return store

    def is_parked(self, number: int) -> bool:
        """Returns whether this replica leads with a current catalog, and the pages have the size
        and the due time of an instance that nothing holds. An empty instance needs neither."""
        if not self.may_create or number in self.held:
            return False
        if number in self.parking or number in self.sealed:
            return False
        if number not in self.awake:
            return True
        with suppress(CorruptRow):
            return not self.exists(number)
        return False

    def is_resting(self, number: int, now_ms: int) -> bool:
        """Returns whether the leader has no work yet in an instance that nothing holds. Unlike
        `is_parked`, it does not wait for the parking to be logged. Raises CorruptRow."""
        if number in self.held or number in self.sealed:
            return False
        if number in self.parking:
            return not 0 < self.parking[number] <= now_ms
        return number not in self.awake and not 0 < self.due_at_ms(number) <= now_ms

    def is_new(self, number: int) -> bool:
        """Returns whether this replica may propose the first command of an instance that nothing
        holds. Raises CorruptRow."""
        if number in self.held or number in self.proposed or number in self.sealed:
            return False
        return self.may_create and not self.exists(number)

    def needs_upgrade(self, number: int) -> bool:
        """Returns whether this replica leads, and may raise an instance to SERVED_VERSION_MIN.
        Raises CorruptRow or UnknownFormat."""
        if not self.leader_term or number in self.openings or number in self.sealed:
            return False
        store = self.partial_instance(number)
        if not store.machine.applied_index or not store.due_upgrade():
            return False
        store.complete()  # Damage that is found only while applying would stop the whole group.
        return True

    def may_serve(self, number: int) -> bool:
        """Returns whether an instance that the catalog lists may be used. Raises CorruptRow."""
        return number not in self.sealed and (self.may_create or self.exists(number))

    def exists(self, number: int) -> bool:
        """Returns whether the instance has had a command. Raises CorruptRow."""
        if (store := self._loaded.get(number)) is not None:
            return store.machine.applied_index > 0
        return self.pages.get(head_name(number)) is not None

    def numbers(self) -> Iterator[int]:
        """Yields the instances of the stored checkpoint. Raises CorruptRow."""
        heads = stored_heads(self._checkpoints, self._engine)
        return (number for number, head in heads if head is not None)

    def machine_of(self, number: int) -> PartitionMachine | None:
        """Returns an instance's state, if it exists, without loading it. Raises CorruptRow."""
        if not self.exists(number):
            return None
        if (store := self._loaded.get(number)) is not None:
            return store.machine
        head = InstanceHead.FromString(self.pages.get(head_name(number)))
        return saved_machine(number, head, self.pages.get)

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
        self._freed_bytes[number, first] = int(head.saved_bytes * share)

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

    def unload_unused(self) -> None:
        """Unloads the least recently used of the instances that are saved and not in use."""
        needed = {*self.held, *self._changed, *self._saving}
        now_ms = self.clock.node_clock.monotonic_ms()
        unused = [
            store
            for number, store in self._loaded.items()
            if number not in needed and not _is_being_consumed(store, now_ms)
        ]
        room_bytes = self.budget.share_bytes
        evictable = []
        for recency, store in enumerate(reversed(unused)):
            is_reused = store.was_read and now_ms - store.used_at_ms < REUSE_MS
            is_wanted = is_reused or recency < SPARE_INSTANCES
            if is_wanted and (size := store.memory_bytes()) <= room_bytes:
                room_bytes -= size
            else:
                evictable.append(store)
        kept_since_ms = now_ms - _LARGE_KEPT_MS
        large = (
            candidate
            for candidate in evictable
            if candidate.used_at_ms >= kept_since_ms and candidate.paged_names
        )
        kept = set(
            nlargest(SPARE_INSTANCES, large, key=lambda candidate: len(candidate.paged_names))
        )
        for store in evictable:
            if store not in kept:
                del self._loaded[store.number]

    def release(self, number: int) -> None:
        """Ends the use of an instance, and unloads it if it is saved."""
        store, _ = self.held.pop(number)
        store.set_leader_term(0)
        is_saved = number not in self._changed and number not in self._saving
        if is_saved and not store.paged_names and self._loaded.get(number) is store:
            del self._loaded[number]

    def _change(self, changes: InstanceChanges, term: int, batch: WriteBatch) -> None:
        for size in changes.sizes:
            if size.number in self.awake:
                self.sizes.set(size.number, size.namespace, size.stored_bytes)
                self.sizes.set_backlog(size.number, size.backlog_records)
        for number, due_at_ms in zip(changes.parked, changes.due_at_ms, strict=True):
            if self._may_park(number):
                self.awake.pop(number, None)
                self._set_due(number, due_at_ms)
        self.awake.update(dict.fromkeys(changes.woken))
        for number in changes.sealed:
            self._changed[number] = self.instance(number)  # It may not have had a command.
            self.sealed.setdefault(number, term)
            self._retire(number)
        for number in changes.deleted:
            self._delete(number, batch)

    def _may_park(self, number: int) -> bool:
        """Returns False if the instance was deleted or sealed after its parking was proposed."""
        if number in self.sealed:
            return False
        return number in self.awake or self.exists(number) or self.due_at_ms(number) > 0

    def _retire(self, number: int) -> None:
        """Ends the use of a sealed or deleted instance, and removes it from the group's indexes."""
        if number in self.held:
            _, end_use = self.held[number]
            end_use()
        self.awake.pop(number, None)
        self._set_due(number, 0)
        self.sizes.set(number)
        self.sizes.set_backlog(number, 0)

    def _delete(self, number: int, batch: WriteBatch) -> None:
        self._retire(number)
        self.sealed.pop(number, None)
        self._changed.pop(number, None)
        if (store := self._loaded.pop(number, None)) is not None:
            # A checkpoint that is being built may still add pages to it.
            head = InstanceHead(saved_bytes=store.saved_bytes, paged_names=store.paged_names)
            self._deleted.append((number, store if number in self._saving else head))
        elif (data := self.pages.get(head_name(number))) is not None:
            self._deleted.append((number, InstanceHead.FromString(data)))
        elif not self._recoveries:  # Otherwise it may have rows of abandoned entries.
            return
        if len(self._deleted) >= LOADS_PER_CHECKPOINT:
            self.pages.request_checkpoint()
        self.pages.put(head_name(number), None)
        index = store.index if store else self._new_index(number)
        index.delete(batch, 0, OFFSET_MAX)

    # --- the index by due time -------------------------------------------------------------------

    def due_at_ms(self, number: int) -> int:
        """Returns the time with which the instance was last parked, or 0 for none."""
        return int.from_bytes(self.pages.get(b"w" + number.to_bytes(8)) or b"")

    def due_from(self, time_ms: int, number: int) -> Iterator[tuple[int, int]]:
        """Yields the times and the instances from this pair on, in order."""
        for name, _ in self.pages.scan(due_name(time_ms, number), b"e"):
            yield int.from_bytes(name[1:9]), int.from_bytes(name[9:])

    def _set_due(self, number: int, due_at_ms: int) -> None:
        if (old_ms := self.due_at_ms(number)) == due_at_ms:
            return
        if old_ms:
            self.pages.put(due_name(old_ms, number), None)
        if due_at_ms:
            self.pages.put(due_name(due_at_ms, number), b"")
        self.pages.put(b"w" + number.to_bytes(8), due_at_ms.to_bytes(8) if due_at_ms else None)


def _is_being_consumed(store: InstanceStore, now_ms: int) -> bool:
    """Returns whether a recently used instance has a consumer, and so stays loaded on followers
    too.

    Otherwise each checkpoint would unload those beyond the budget, and loading them again would
    request the next checkpoint.
    """
    if store.is_partial or now_ms - store.used_at_ms >= REUSE_MS:
        return False
    sessions = (session for queue in store.machine.queues for session in queue.sessions.values())
    return any(session.timeout_ms for session in sessions)  # The session of a pull has none.


def due_name(time_ms: int, number: int) -> bytes:
    return b"d" + time_ms.to_bytes(8) + number.to_bytes(8)
