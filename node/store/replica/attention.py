"""Lists the replicas that periodic tasks have to visit, so that idle ones cost them nothing."""

from __future__ import annotations

from collections.abc import Callable

from node.partition.accounts.account import Cause
from node.partition.machine import PartitionMachine


class Attention:
    """Sets of group ids, shared by the node's partition stores and its periodic tasks.

    The stores keep the sets current through `note`. Each set is a dict, for a deterministic order.
    A *stream owner* is the consumer to which a stream subscription has assigned the partition.

    - `consumed` groups have a queue, a stream owner or a redrive.
    - `supervised` groups have a stream owner or a redrive.
    - `redriving` groups have a redrive, which the leader must check regularly.
    - `owners_due` groups may have changed stream owners. delivery/stream/timeouts.py empties the
      set.
    - `tick_due` groups have queues whose periodic work may be due.
      delivery/queue/leader/registry.py empties the set.

    A leader calls `on_removal(records, group_id, subscription_id, cause)` when it has removed
    records from a subscription. An empty id means that they were removed from the partition.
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
        """Updates the sets. Call it after every change of a replica's state or leadership."""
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
