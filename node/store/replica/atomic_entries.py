"""Decides whether a shared group applies an entry that holds a whole transaction.

Such an entry is *atomic*: its commands, for one or several instances, apply all or none. The leader
cannot decide that when it proposes the entry, because an update in flight may yet end a lease that
the transaction acknowledges. Every replica therefore checks all commands before it applies the
first. If one would be refused, the entry is *aborted*, and each command is replaced by `SKIPPED`,
which only takes its index in the instance.

Mirrors and salvage read the commands of each instance by themselves, and must skip the same ones.
The group therefore remembers the indexes of its latest aborted entries.
"""

from __future__ import annotations

from collections.abc import Iterable

from node.partition import commands as c
from node.partition.appending import check_numbered_batch
from node.partition.machine import PartitionMachine
from node.partition.mirrors.table import Role
from node.partition.transaction_steps import check_staging
from node.store.replica import codec

SKIPPED = c.AwaitPlaces(c.UNSTAMPED)
SKIPPED_DATA = codec.encode(SKIPPED)
# The leader checks a transaction before it proposes it, so only a race aborts an entry.
ABORTED_ENTRIES_MAX = 256

HELD = c.CommandRefused(c.Reason.OPERATION_CONFLICT, "a backup holds commits back")
_READ_ONLY = c.CommandRefused(c.Reason.READ_ONLY, "the partition is a mirror's copy")


def is_held(host: PartitionMachine, numbers: Iterable[int], log_time_ms: int) -> bool:
    """Returns whether a backup forbids a commit in the instances with these numbers. It captures
    instances at different moments, so only a commit in several could be torn."""
    return host.coordinator.holds_commits(log_time_ms) and len(set(numbers)) > 1


def first_refusal(
    commands: Iterable[tuple[PartitionMachine, c.Command]],
) -> c.CommandRefused | None:
    """Returns None if each machine would accept its command, and changes nothing. A machine may
    have an Append, followed by a StageInputs."""
    for machine, command in commands:
        if machine.mirror.role == Role.COPY:
            return _READ_ONLY
        if isinstance(command, c.Append):
            refused = check_numbered_batch(machine, command)
        else:
            assert isinstance(command, c.StageInputs), f"{command} in an atomic entry"
            refused = check_staging(machine, machine.applied_index + 1, command)
        if refused is not None:
            return refused
    return None
