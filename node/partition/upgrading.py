"""Raises a partition's machine version, and converts the state that the new version changes."""

from __future__ import annotations

from cluster import features
from node.partition import commands as c
from node.partition.accounts.balance import activate_accounts
from node.partition.partition import Partition
from node.partition.redis_streams.aborts import forget_earlier_aborts


def raise_machine_version(machine: Partition, version: int) -> None:
    if machine.machine_version < version:
        set_machine_version(machine, version)


def set_machine_version(machine: Partition, version: int) -> c.MachineVersionSet:
    """Activates `version`, unless a higher one is active. Raises NewerMachineVersion."""
    c.check_machine_version(version)
    if machine.is_blank:  # A conversion would only restore empty tables.
        machine.machine_version = max(machine.machine_version, version)
        return c.MachineVersionSet(machine.machine_version)
    machine.origins.upgrade(machine.machine_version, version, machine.queues, machine.next_offset)
    if machine.machine_version < features.UNDONE_ENTRIES <= version:
        forget_earlier_aborts(machine)
    if machine.machine_version < features.SCATTERED_REMOVALS <= version:
        for queue in machine.queues:
            queue.has_changed |= bool(queue.cancelled)  # They get another stored form.
    begins_accounts = machine.machine_version < features.ACCOUNTS <= version
    machine.machine_version = max(machine.machine_version, version)
    if begins_accounts:
        activate_accounts(machine)
    machine.queues.context.machine_version = machine.machine_version
    if machine.machine_version >= features.REDIS_STREAMS and not machine.entries.is_active:
        machine.entries.activate(
            machine.next_offset, machine.wall_time_ms, machine.time_corrections
        )
    return c.MachineVersionSet(machine.machine_version)
