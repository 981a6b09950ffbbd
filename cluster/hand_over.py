"""Transfers the leaderships of a node that is stopping, or whose disk is full or slow."""

from __future__ import annotations

import asyncio
import logging

from cluster.controller.catalog import Catalog
from cluster.controller.partition_driver import is_caught_up
from cluster.group import Group
from cluster.host import Host
from cluster.raft.errors import RaftRefused

logger = logging.getLogger(__name__)

_POLL_S = 0.05
_RESERVE_FACTOR = 2  # Nodes with similar reserves must not pass a leadership back and forth.
_DEFERRED_TIMEOUT_S = 0.5  # A group without a majority must not hold up the others.


async def hand_over_leaderships(host: Host, catalog: Catalog, *, within_s: float) -> int:
    """Transfers each group led here to its most up-to-date eligible voter, until none can be moved
    or the time is up. Returns the number of transfers requested."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + within_s
    deferred = [result for group in host.groups.values() for result in group.propose_deferred()]
    if deferred:
        await asyncio.wait(deferred, timeout=min(within_s, _DEFERRED_TIMEOUT_S))
    asked = 0
    while loop.time() < deadline:
        led = [group for group in host.groups.values() if group.core.leads_since_index]
        movable = 0
        for group in led:
            targets = _transfer_targets(host, catalog, group)
            if not targets or group.failure is not None:
                continue
            movable += 1
            if not group.core.transferee:
                asked += _transfer(group, targets)
        if not movable:
            break
        await asyncio.sleep(_POLL_S)
    return asked


def _transfer_targets(host: Host, catalog: Catalog, group: Group) -> list[int]:
    """Returns the voters on other machines that may lead the group."""
    here = catalog.machine_of(host.node_id)
    node_of = host.peers.node_of
    others = [v for v in group.configuration.voters if catalog.machine_of(node_of(v)) != here]
    willing = [voter for voter in others if host.may_lead(node_of(voter))]
    last_resorts = [voter for voter in others if host.is_last_resort(node_of(voter))]
    # A voter that is far behind cannot take over before this node stops.
    if not any(is_caught_up(group, voter) for voter in willing):
        willing += [v for v in last_resorts if not willing or is_caught_up(group, v)]
    return [voter for voter in others if _may_take_over(host, group, voter, voter in willing)]


def _may_take_over(host: Host, group: Group, voter: int, is_willing: bool) -> bool:
    peers = host.peers
    node_id = peers.node_of(voter)
    reserve_bytes = peers.full.get(host.node_id)
    if reserve_bytes is None:
        return is_willing
    # A full node tries again and again, and the group stands still while a target catches up.
    if group.match_index(voter) < group.commit_index:
        return False
    if is_willing:
        return True
    # If all disks are full, the leader's reserve limits small partitions and dead letters.
    if host.space.admits_dead_letters(reserve_bytes):
        return False
    return peers.is_alive(node_id) and peers.full.get(node_id, 0) > _RESERVE_FACTOR * reserve_bytes


def _transfer(group: Group, targets: list[int]) -> bool:
    """Starts a transfer to the most up-to-date target. Returns whether it was accepted."""
    best = max(targets, key=lambda voter: (group.match_index(voter), -voter))
    try:
        group.transfer_leadership(best)
    except RaftRefused as error:
        logger.info("group %d: its leadership could not be handed over: %s", group.group_id, error)
        return False
    return True
