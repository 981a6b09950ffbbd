"""Finds the aborted transactions in the log of a shared group, before its instances are replayed.

An atomic entry (replica/atomic_entries.py) applies only if all its instances accept it, so the
replay of one instance cannot decide it. The checkpoint lists the aborted entries up to its index.
For the later ones, this module replays their instances together, without storing anything.

A transaction counts as committed unless a surviving state refuses it. A wrong guess then repeats an
output, where the opposite one would lose it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from node.partition.machine import PartitionMachine
from node.store.replica import codec
from node.store.replica.atomic_entries import first_refusal
from node.store.replica.shared_entries import command_at, decode_entry
from node.store.salvage.instance import FIRST_VERSION, GroupLog, StoredInstance
from node.store.salvage.partition_remains import restored
from node.v1.shared_pb2 import InstanceCommands


class _Replay:
    """Advances the machine of one instance through the group's log."""

    def __init__(self, instance: StoredInstance) -> None:
        self._instance = instance
        self._machine = restored(instance, FIRST_VERSION)
        self._unapplied = deque(instance.unsaved)
        self._recoveries = instance.head.recoveries

    def machine_before(self, group_index: int) -> PartitionMachine:
        """Returns the state that an entry with a command for this instance meets."""
        machine = self._machine
        while True:
            logged = self._unapplied[0]
            while self._recoveries < logged.recoveries:
                machine.lost_majority()
                self._recoveries += 1
            if logged.group_index >= group_index:
                return machine
            self._unapplied.popleft()
            command = codec.decode(self._instance.command_data(logged))
            machine.apply(machine.applied_index + 1, self._recoveries, command)


def note_aborted_entries(
    log: GroupLog, indexes: Iterable[int], instance_of: Callable[[int], StoredInstance]
) -> None:
    """Adds to `log.aborted`. `indexes` are those of the atomic entries after the checkpoint."""
    replays: dict[int, _Replay | None] = {}  # by topic number; None if the state is lost
    for index in indexes:
        if log.has_gap(log.checkpoint_index, index):
            return
        entry = log.stored.entry(index)
        message = entry and decode_entry(entry)
        assert isinstance(message, InstanceCommands)
        commands = []
        for command_index, addressed in enumerate(message.commands):
            if addressed.number not in replays:
                instance = instance_of(addressed.number)
                replays[addressed.number] = _Replay(instance) if instance.has_state else None
            if (replay := replays[addressed.number]) is not None:
                command = codec.decode(command_at(message, command_index))
                commands.append((replay.machine_before(index), command))
        if first_refusal(commands) is not None:
            log.aborted.add(index)
