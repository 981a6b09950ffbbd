"""Lists the replicas that periodic tasks have to visit, so that idle ones cost them nothing."""

from __future__ import annotations

from collections.abc import Callable

from node.partition.accounts.account import Cause
from node.partition.machine import PartitionMachine


class Attention:
    """Holds sets of group ids, which all stores of a node keep current.

    - `consumed` groups have a queue, a stream owner or a redrive.
    - `supervised` groups have a stream owner or a redrive.
    - `redriving` groups have a redrive, which the leader must check regularly.
    - `owners_due` groups may have other stream owners now. Their timeouts empty the set.
    - `tick_due` groups have queues that may need a tick. The task that ticks them empties the set.

    A leader calls `on_removal(records, group_id, subscription_id, cause)` for the records that it
    has removed from a subscription, or with an empty id from the partition.
    """

    def __init__(self) -> None:
        self.consumed: dict[int, None] = {}
        self.supervised: dict[int, None] = {}
        self.redriving: dict[int, None] = {}
        self.owners_due: dict[int, None] = {}
        self.tick_due: dict[int, None] = {}
        self.on_removal: Callable[[int, int, str, Cause], None] = lambda *_: None

    def report_removals_to(self, listener: Callable[[int, int, str, Cause], None]) -> None:
        self.on_removal = listener

    def note(self, group_id: int, machine: PartitionMachine, *, is_leader: bool) -> None:
        """Must follow every change of a replica's state or leadership."""
        if machine.positions.owners or machine.redrives.departing:
            self.supervised[group_id] = None
            self.consumed[group_id] = None
            self.owners_due[group_id] = None
            if machine.redrives.departing:
                self.redriving[group_id] = None
            else:
                self.redriving.pop(group_id, None)
        elif group_id in self.supervised:
            self.forget(group_id)
        if len(machine.queues):
            self.consumed[group_id] = None
            if is_leader:
                self.tick_due[group_id] = None
        elif group_id not in self.supervised:
            self.consumed.pop(group_id, None)

    def forget(self, group_id: int) -> None:
        self.consumed.pop(group_id, None)
        self.redriving.pop(group_id, None)
        if group_id in self.supervised:
            del self.supervised[group_id]
            self.owners_due[group_id] = None
