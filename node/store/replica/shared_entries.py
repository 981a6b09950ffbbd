"""Encodes the log entries of a shared group, which carry the commands of its instances.

The first byte of an entry gives its type:

    FOR_INSTANCE   a topic's number, and one command for its instance
    CHANGES        an InstanceChanges message, which parks, wakes, seals or deletes instances
    FOR_INSTANCES  an InstanceCommands message, with commands for several instances
    any other      an ordinary command for the group's own partition
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from typing import NamedTuple

from cluster.buffers import VIEW_BYTES_MIN, Buffers, Encoded
from cluster.interfaces import Entry, EntryKind
from node.base.records.wire_fields import field_head, fields_of
from node.partition.commands import Append, Command
from node.v1.shared_pb2 import (
    AddressedCommand,
    AtomicEntry,
    CopiesReceipt,
    InstanceChanges,
    InstanceCommands,
    InstanceImage,
)

FOR_INSTANCE = 1
CHANGES = 2
FOR_INSTANCES = 3
ADDRESS = struct.Struct("<BQ")  # FOR_INSTANCE, and the topic's number
_NUMBERED_ENTRIES_MAX = 32_768
_NUMBERED_COMMANDS_MAX = 131_072


class InstanceCommand(NamedTuple):
    """A command for the instance of topic `number`.

    `header` is the encoded command without its batch, because many commands may share one batch.
    The protobuf message AddressedCommand documents the other fields.
    """

    number: int
    command: Command
    header: bytes
    stays_parked: bool = False
    due_at_ms: int = 0
    namespace: str = ""
    has_subscriptions: bool = False

    @property
    def size(self) -> int:
        """The length of the encoded command."""
        return len(self.header) + (len(self.command.batch) if type(self.command) is Append else 0)


def merge_commands(commands: list[InstanceCommand]) -> tuple[Encoded, list[Command]]:
    """Implements `cluster.proposals.Merge`."""
    first = commands[0]
    if len(commands) > 1 or first.stays_parked:
        return for_instances(commands, None), [addressed.command for addressed in commands]
    batch = first.command.batch if type(first.command) is Append else b""
    head = ADDRESS.pack(FOR_INSTANCE, first.number) + first.header
    return head + batch if len(batch) < VIEW_BYTES_MIN else Buffers(head, batch), [first.command]


def for_instances(
    commands: Sequence[InstanceCommand],
    receipt: CopiesReceipt | None,
    images: Sequence[InstanceImage] = (),
    atomic: AtomicEntry | None = None,
) -> bytes:
    """Returns the data of an entry with all these commands, which holds equal batches once."""
    message = InstanceCommands(receipt=receipt, images=images, atomic=atomic)
    batch_positions: dict[bytes, int] = {}
    for addressed in commands:
        batch = bytes(addressed.command.batch) if type(addressed.command) is Append else b""
        added = message.commands.add()
        added.number = addressed.number
        added.header = addressed.header
        added.batch_place = batch_positions.setdefault(batch, len(batch_positions))
        if addressed.stays_parked:
            added.stays_parked = True
            added.due_at_ms = addressed.due_at_ms
            added.namespace = addressed.namespace
            added.has_subscriptions = addressed.has_subscriptions
    parts = [FOR_INSTANCES.to_bytes(), message.SerializeToString()]
    # The batches are appended as raw protobuf fields, so that each is copied only once.
    for batch in batch_positions:
        parts += field_head(InstanceCommands.BATCHES_FIELD_NUMBER, len(batch)), batch
    return b"".join(parts)


def encode_changes(changes: InstanceChanges) -> bytes:
    return CHANGES.to_bytes() + changes.SerializeToString()


def decode_entry(entry: Entry) -> InstanceCommands | InstanceChanges | None:
    """Decodes an entry, or returns None if it concerns no instance. A FOR_INSTANCE entry becomes
    an InstanceCommands message with one command."""
    tag = entry.data[0] if entry.kind == EntryKind.COMMAND else 0
    if tag == FOR_INSTANCE:
        message = InstanceCommands(batches=[bytes(entry.data[ADDRESS.size :])])
        message.commands.add(number=ADDRESS.unpack_from(entry.data)[1])
        return message
    if tag == FOR_INSTANCES:
        return InstanceCommands.FromString(bytes(entry.data[1:]))
    return InstanceChanges.FromString(bytes(entry.data[1:])) if tag == CHANGES else None


def command_at(message: InstanceCommands, command_index: int) -> bytes:
    """Returns the encoded command at position `command_index` of the message."""
    addressed = message.commands[command_index]
    return addressed.header + message.batches[addressed.batch_place]


def command_in(entry: Entry, command_index: int) -> bytes | memoryview:
    """Returns one of an entry's encoded commands, without parsing or copying the others."""
    data = memoryview(entry.data)
    if data[0] == FOR_INSTANCE:
        return data[ADDRESS.size :]
    message = data[1:]
    values: dict[int, list[memoryview]] = {}
    for number, _, begin, end in fields_of(message):
        values.setdefault(number, []).append(message[begin:end])
    encoded = values[InstanceCommands.COMMANDS_FIELD_NUMBER][command_index]
    addressed = AddressedCommand.FromString(bytes(encoded))
    return addressed.header + values[InstanceCommands.BATCHES_FIELD_NUMBER][addressed.batch_place]


class RecentIndexes:
    """Remembers which index each recently applied command got in its instance.

    Mirrors need these indexes, which the entries do not contain. The shared store appends the index
    of each command to `indexes`, and the number of commands in each entry to `counts`. For backups,
    `written` has the topic's number for each command that may add records, and 0 for the others.
    """

    def __init__(self) -> None:
        self.indexes = array("Q")
        self.written = array("Q")
        self.counts = array("I")

    def of_last(self, entries: int) -> Sequence[int] | None:
        """Returns the indexes of the commands in the last `entries` entries, or None if pruned."""
        return self._last(self.indexes, entries)

    def written_by_last(self, entries: int) -> set[int] | None:
        """Returns the topics that the last `entries` entries may have filled, or None if pruned."""
        numbers = self._last(self.written, entries)
        return None if numbers is None else set(numbers) - {0}

    def _last(self, values: Sequence[int], entries: int) -> Sequence[int] | None:
        if entries > len(self.counts):
            return None
        commands = sum(self.counts[len(self.counts) - entries :])
        return values[len(values) - commands :]

    def prune(self) -> None:
        if len(self.counts) > _NUMBERED_ENTRIES_MAX or len(self.indexes) > _NUMBERED_COMMANDS_MAX:
            half = len(self.counts) // 2
            commands = sum(self.counts[:half])
            del self.indexes[:commands]
            del self.written[:commands]
            del self.counts[:half]
