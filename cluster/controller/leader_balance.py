"""Balances partition leaderships: it moves them off nodes that should not lead, returns them to
nodes that have come back, and evens them out.

Every node runs the task, but it acts only while that node leads the controller. It plans only if
something has changed since it last found nothing to do, and it examines the groups in slices.
Groups created since the previous round are skipped, because they are still electing their first
leaders.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass

from cluster.controller.machine import CatalogMachine
from cluster.controller.model import CONTROLLER_GROUP_ID, CatalogGroup
from cluster.controller.placement import LedGroup, leader_moves
from cluster.host import Host
from cluster.interfaces import PeerError
from cluster.tasks import TaskGroup

logger = logging.getLogger(__name__)

# Takes (leader's node, group id, target node), and may raise PeerError.
AskTransfer = Callable[[int, int, int], Awaitable[None]]

_SLICE_GROUPS = 250  # about 2 ms of work
_TRANSFER_TIMEOUT_S = 1.0
_PAUSE_S = 0.04  # after each transfer, which limits the rate in an idle cluster too


@dataclass(frozen=True, slots=True, kw_only=True)
class BalanceOptions:
    """The pace of leader balancing.

    interval_s      interval between rounds
    moves_max       transfers planned in one round
    under_way_max   concurrent transfers; each takes longer under load, so balancing slows down
    """

    interval_s: float = 5.0
    moves_max: int = 1_000
    under_way_max: int = 4


def led_groups(
    groups: Iterable[CatalogGroup],
    *,
    leader_of: Callable[[int], int],
    usable: Iterable[int],
    last_resorts: Collection[int] = (),
) -> list[LedGroup]:
    """Returns the groups whose leadership can be moved.

    `leader_of` returns the node of a group's leader, or 0 if none is known. `usable` lists the
    nodes that may lead. The `last_resorts` share only the groups that one of them already leads and
    that no usable node could take.
    """
    usable = frozenset(usable)
    led = []
    for group in groups:
        leader = leader_of(group.group_id)
        if group.group_id == CONTROLLER_GROUP_ID or not leader or not group.is_settled():
            continue
        nodes = group.desired_nodes()
        candidates = tuple(node_id for node_id in nodes if node_id in usable)
        if not candidates and leader in last_resorts:
            candidates = tuple(node_id for node_id in nodes if node_id in last_resorts)
        led.append(
            LedGroup(
                group_id=group.group_id, leader=leader, preferred=nodes[0], candidates=candidates
            )
        )
    return led


class LeaderBalance:
    def __init__(
        self,
        host: Host,
        machine: CatalogMachine,
        ask_transfer: AskTransfer,
        options: BalanceOptions,
    ) -> None:
        self._host = host
        self._machine = machine
        self._catalog = machine.catalog
        self._ask_transfer = ask_transfer
        self._options = options
        self._changed = True  # the catalog or a leader changed since the last idle round
        self._usable_before: list[int] = []
        self._first_new_group_id = 0  # groups from this id on were created since the last round
        self._edits = 0
        machine.on_change(self._catalog_changed)
        machine.on_leadership(self._leadership_changed)
        host.peers.watch_leaders(self._something_changed)

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            await asyncio.sleep(self._options.interval_s)
            while await self._round():
                pass

    async def _round(self) -> bool:
        """Plans and makes transfers. Returns whether the plan was full, so that more may remain."""
        if self._host.disk.are_most_slow:
            return False  # Each transfer would stop a partition for several writes.
        usable = self._usable()
        if not self._machine.is_leader or not (self._changed or usable != self._usable_before):
            return False
        self._changed, self._usable_before = False, usable
        moves = await self._plan(usable)
        await self._move_all(moves)
        self._changed |= bool(moves)  # check again even if every transfer failed
        return len(moves) == self._options.moves_max

    def _catalog_changed(self, _changes: object) -> None:
        self._changed |= self._edits != self._catalog.edits
        self._edits = self._catalog.edits

    def _something_changed(self, _what: object) -> None:
        self._changed = True

    def _leadership_changed(self, term: int, is_leader: bool) -> None:
        self._first_new_group_id = 0  # a new controller leader first lets elections finish
        self._changed = True

    async def _plan(self, usable: list[int]) -> list[tuple[int, int]]:
        """Returns (group id, new leader's node) for each transfer to make."""
        known = [row for row in self._catalog.groups() if row.group_id < self._first_new_group_id]
        next_group_id = self._catalog.counters.next_group_id
        if self._first_new_group_id < next_group_id:
            self._first_new_group_id, self._changed = next_group_id, True
        last_resorts = list(filter(self._host.is_last_resort, usable))
        usable = [node_id for node_id in usable if node_id not in last_resorts]
        led: list[LedGroup] = []
        for first in range(0, len(known), _SLICE_GROUPS):
            groups = known[first : first + _SLICE_GROUPS]
            led += led_groups(
                groups,
                leader_of=self._host.peers.leader_node,
                usable=usable,
                last_resorts=last_resorts,
            )
            await asyncio.sleep(0)
        others = {one.group_id: one for one in led}
        heavy = [
            [others.pop(group_id) for group_id in group_ids if group_id in others]
            for group_ids in self._catalog.heavy_groups()
        ]
        moves: list[tuple[int, int]] = []
        for some in (*heavy, list(others.values())):
            moves += leader_moves(some, moves_max=self._options.moves_max - len(moves))
        return moves

    def _usable(self) -> list[int]:
        """Returns the nodes that may lead, including the last resorts."""
        return [
            member.node_id
            for member in self._catalog.members()
            if member.takes_replicas and self._host.possible_leaders((member.node_id,))
        ]

    async def _move_all(self, moves: list[tuple[int, int]]) -> None:
        left = iter(moves)

        async def move_some() -> None:
            for group_id, to_node in left:
                if self._machine.is_leader and to_node in self._usable():
                    await self._move(group_id, to_node)
                    await asyncio.sleep(_PAUSE_S)

        async with TaskGroup("leader balance") as tasks:
            for number in range(min(len(moves), self._options.under_way_max)):
                tasks.start(move_some(), name=str(number))

    async def _move(self, group_id: int, to_node: int) -> None:
        """Requests a transfer and waits until the leader changes or the timeout expires."""
        leadership = self._host.peers.leader_of(group_id)
        if leadership is None or leadership[0] == to_node:
            return  # the leadership has already changed since planning
        try:
            await self._ask_transfer(leadership[0], group_id, to_node)
            async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                await self._host.peers.leader_change(group_id, leadership)
        except (PeerError, TimeoutError) as error:
            logger.info(
                "group %d: its leadership could not be moved to node %d: %s",
                group_id,
                to_node,
                error or "the leader did not change in time",
            )
