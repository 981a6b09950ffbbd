"""Changes each group's Raft configuration, on its own leader, to the catalog's desired state.

Every node runs one driver for the groups that it leads. The driver is level-triggered: it compares
the configuration with the desired state, takes one step, and compares again. A new leader can
therefore continue at any point. The steps are:

1. Add each new replica as a learner. As a voter it would raise the quorum before it has any data.
2. Wait until all of them are within _LAG_ENTRIES_MAX of the leader.
3. If the leader is leaving, transfer the leadership to a voter that stays.
4. Enter joint consensus with the desired voters. Raft leaves it automatically.
5. Report the configuration, so that the catalog drops the replicas that are no longer needed.

A replica moves between two workers of one machine in the same way. The old one votes in one half of
the joint configuration and the new one in the other, so the machine never has two votes in a
quorum. The only exception is a group with a single voter, which depends on that machine anyway.

Before each change, the driver first confirms its leadership, and then reports to the catalog, which
returns the current desired state. apply_groups.py explains why this prevents a dropped replica from
being added again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum

from google.protobuf.empty_pb2 import Empty

from cluster.calls import peer_method
from cluster.controller import commands as c
from cluster.controller.access import Propose
from cluster.controller.catalog import Catalog
from cluster.controller.model import CatalogGroup
from cluster.controller.tables import Changes
from cluster.errors import ControllerUnavailable
from cluster.group import Group
from cluster.host import Host
from cluster.interfaces import PeerError
from cluster.raft.configuration import Configuration
from cluster.raft.errors import RaftRefused
from cluster.tasks import TaskGroup
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_TRANSFER = peer_method("leader.transfer", pb.TransferLeadershipRequest, Empty)
_TRANSFER_TIMEOUT_S = 2.0
_SLICE_GROUPS = 100  # groups examined before yielding to the event loop
_TICK_S = 0.2  # between scans of the groups led by this node
_CONCURRENT_CHANGES_MAX = 8  # groups changed at the same time
_LAG_ENTRIES_MAX = 128  # the largest lag at which a learner may become a voter
_CONFIRM_TIMEOUT_S = 3.0  # for confirming leadership
_RETRY_DELAY_S = 1.0  # before retrying a group after a failed step


class StepKind(Enum):
    SETTLED = "settled"
    WAIT = "wait"
    LEARNERS = "learners"
    VOTERS = "voters"
    TRANSFER = "transfer"


@dataclass(frozen=True, slots=True)
class Step:
    """`replicas` holds the new learners, the new voters or the transfer target."""

    kind: StepKind
    replicas: tuple[int, ...] = ()


def next_step(
    row: CatalogGroup,
    configuration: Configuration,
    *,
    me: int,
    is_near: Callable[[int], bool],
    is_able: Callable[[int], bool],
    is_sibling: Callable[[int], bool] = lambda _replica_id: False,
) -> Step:
    """Returns the next step for the leader `me`, whose configuration is committed and not joint.

    `is_near` reports whether a replica has nearly caught up and accepts more entries. `is_able`
    reports whether it may lead, and `is_sibling` whether it is on the leader's machine.
    """
    assert not configuration.is_joint, f"a change is under way: {configuration}"
    voters, desired = configuration.voters, tuple(sorted(row.desired))
    coming = [replica for replica in desired if replica not in voters]
    learners = tuple(
        sorted({*coming, *(r for r in row.desired_learners if r not in voters)}),
    )
    if configuration.learners != learners:
        return Step(StepKind.LEARNERS, learners)
    if voters == desired:
        return Step(StepKind.SETTLED)
    if not all(is_near(replica) for replica in coming):
        return Step(StepKind.WAIT)
    if _can_commit(voters, is_near) and not _can_commit(desired, is_near):
        return Step(StepKind.WAIT)  # the partition would stall in the middle of the change
    if me in desired:
        return Step(StepKind.VOTERS, desired)
    successors = [r for r in row.desired if r in voters and is_able(r) and is_near(r)]
    if successors:
        return Step(StepKind.TRANSFER, (successors[0],))
    # No desired replica can take over yet. Add them as voters beside this leader, which then
    # transfers its leadership and is removed. Its sibling has to wait until then.
    joining = [r for r in desired if not is_sibling(r)] or desired
    if all(replica in voters for replica in joining):
        return Step(StepKind.WAIT)  # every remaining voter is down, lagging or avoiding leadership
    return Step(StepKind.VOTERS, tuple(sorted({*joining, me})))


def _can_commit(voters: tuple[int, ...], is_near: Callable[[int], bool]) -> bool:
    return 2 * sum(map(is_near, voters)) > len(voters)


def report_is_due(row: CatalogGroup, configuration: Configuration) -> bool:
    """Returns whether the catalog lacks this configuration, or needs a report to drop replicas."""
    reported = row.observed
    if (reported.voters, reported.learners) != (configuration.voters, configuration.learners):
        return True
    return bool(reported.voters_outgoing or row.unneeded())


class PartitionDriver:
    """Reconciles the groups that this node leads, and serves requests to transfer them.

    `propose` sends a command to the controller and returns once the local catalog includes its
    effect, or raises ControllerUnavailable (cluster/controller/access.py).
    """

    def __init__(self, host: Host, catalog: Catalog, propose: Propose) -> None:
        self._host = host
        self._catalog = catalog
        self._propose = propose
        self._busy: dict[int, None] = {}
        self._not_before: dict[int, float] = {}
        # Groups that may need work: their catalog row or leader has changed since they were last
        # found settled and reported.
        self._unsettled: dict[int, None] = {}
        self._wakeup = asyncio.Event()
        host.peers.watch_leaders(self._leader_changed)
        host.calls.serve(_TRANSFER, self._serve_transfer)

    async def run(self) -> None:
        """Runs until cancelled. Expected errors affect only their group; any other ends the run."""
        async with TaskGroup(f"driver-{self._host.node_id}") as tasks:
            while True:
                await self._scan(tasks)
                try:
                    async with asyncio.timeout(_TICK_S):
                        await self._wakeup.wait()
                except TimeoutError:
                    pass
                self._wakeup.clear()

    def follow(self, changes: Changes) -> None:
        """Schedules an immediate scan of the groups that a catalog change affects."""
        changed = list(self._host.groups) if changes.everything else changes.groups
        self._unsettled.update(dict.fromkeys(changed))
        self._wakeup.set()

    def _leader_changed(self, group_id: int) -> None:
        leadership = self._host.peers.leader_of(group_id)
        if leadership is not None and leadership[0] == self._host.node_id:
            self._unsettled[group_id] = None
            self._wakeup.set()

    async def ask_transfer(self, node_id: int, group_id: int, to_node: int) -> None:
        """Asks the node that leads the group to transfer it to `to_node`. Raises PeerError."""
        if node_id == self._host.node_id:
            self._transfer(group_id, to_node)
            return
        request = pb.TransferLeadershipRequest(group_id=group_id, to_node_id=to_node)
        await self._host.calls.ask(node_id, _TRANSFER, request, timeout_s=_TRANSFER_TIMEOUT_S)

    async def _serve_transfer(self, request: pb.TransferLeadershipRequest) -> Empty:
        self._transfer(request.group_id, request.to_node_id)
        return Empty()

    def _transfer(self, group_id: int, to_node: int) -> None:
        group, row = self._host.groups.get(group_id), self._catalog.group(group_id)
        if group is None or row is None or not group.is_leader:
            raise PeerError("NOT_LEADER", f"group {group_id} is not led here")
        for replica_id in group.configuration.voters:
            if row.node_of(replica_id) != to_node:
                continue
            if not is_caught_up(group, replica_id):
                raise PeerError("BUSY", f"replica {replica_id} is behind")
            try:
                group.transfer_leadership(replica_id)
            except RaftRefused as error:
                raise PeerError("BUSY", str(error)) from error
            return
        raise PeerError("NOT_FOUND", f"node {to_node} has no voter of group {group_id}")

    # --- scanning --------------------------------------------------------------------------------

    async def _scan(self, tasks: TaskGroup) -> None:
        now = asyncio.get_running_loop().time()
        for number, group_id in enumerate(list(self._unsettled), start=1):
            if number % _SLICE_GROUPS == 0:
                await asyncio.sleep(0)
            if len(self._busy) >= _CONCURRENT_CHANGES_MAX:
                return
            if group_id in self._busy or now < self._not_before.get(group_id, 0.0):
                continue
            group, row = self._host.groups.get(group_id), self._catalog.group(group_id)
            if group is None or row is None or not group.is_leader:
                # Its leader is responsible. The group is queued again if this node becomes that.
                self._unsettled.pop(group_id, None)
                self._not_before.pop(group_id, None)
            elif self._has_work(group, row):
                self._busy[group_id] = None
                tasks.start(self._drive(group), name=f"group-{group_id}")

    def _has_work(self, group: Group, row: CatalogGroup) -> bool:
        configuration = group.configuration
        if not _is_steady(group):
            return False
        step = self._step(group, row, configuration)
        if report_is_due(row, configuration):
            return True
        if step.kind is StepKind.SETTLED:
            del self._unsettled[group.group_id]
        return step.kind not in (StepKind.SETTLED, StepKind.WAIT)

    def _step(self, group: Group, row: CatalogGroup, configuration: Configuration) -> Step:
        machine_of = self._catalog.machine_of
        nodes = row.desired_nodes()
        # A sibling cannot vote beside this leader, so a last resort may have to lead in between.
        elsewhere = [n for n in nodes if machine_of(n) != machine_of(self._host.node_id)]
        able = self._host.possible_leaders(nodes) + self._host.possible_leaders(elsewhere)
        return next_step(
            row,
            configuration,
            me=group.replica_id,
            is_near=lambda replica_id: (
                is_caught_up(group, replica_id)
                and self._host.peers.has_room(row.node_of(replica_id))
            ),
            is_able=lambda replica_id: row.node_of(replica_id) in able,
            is_sibling=lambda replica_id: (
                machine_of(row.node_of(replica_id)) == machine_of(self._host.node_id)
            ),
        )

    # --- one step of one group -------------------------------------------------------------------

    async def _drive(self, group: Group) -> None:
        try:
            done = await self._confirm_report_and_step(group)
        except (RaftRefused, ControllerUnavailable, TimeoutError) as error:
            logger.info("group %d: its members could not be changed: %s", group.group_id, error)
            done = False
        finally:
            del self._busy[group.group_id]
        if done or self._catalog.group(group.group_id) is None:
            self._not_before.pop(group.group_id, None)
            self._wakeup.set()
        else:
            pause = asyncio.get_running_loop().time() + _RETRY_DELAY_S
            self._not_before[group.group_id] = pause

    async def _confirm_report_and_step(self, group: Group) -> bool:
        """Takes one step. Returns False if the next attempt should be delayed."""
        row = self._catalog.group(group.group_id)
        if row is None:
            return False
        term, generation = group.term, row.generation
        async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
            await group.read_index()
        configuration = group.configuration
        if not group.is_leader or group.term != term or not _is_steady(group):
            return False
        reply = await self._propose(
            c.ReportConfiguration(
                group_id=group.group_id,
                index=group.commit_index,
                term=term,
                generation=generation,
                voters=configuration.voters,
                learners=configuration.learners,
            )
        )
        row = self._catalog.group(group.group_id)
        if not isinstance(reply, c.DesiredReplicas) or row is None:
            return False  # the group has been deleted
        # Nothing suspends from here to the step, and the local desired state is at least as recent
        # as the reply.
        assert row.generation >= reply.generation, f"{row} is older than {reply}"
        if not group.is_leader or group.term != term or group.configuration is not configuration:
            return False
        return self._take_step(group, self._step(group, row, configuration))

    def _take_step(self, group: Group, step: Step) -> bool:
        """Carries out a step and returns whether it did anything. Raises RaftRefused."""
        if step.kind is StepKind.LEARNERS:
            group.change_learners(list(step.replicas))
        elif step.kind is StepKind.VOTERS:
            group.change_voters(list(step.replicas))
        elif step.kind is StepKind.TRANSFER:
            group.transfer_leadership(step.replicas[0])
        else:
            return False
        logger.info(
            "group %d: %s %s under %s",
            group.group_id,
            step.kind.value,
            list(step.replicas),
            group.configuration,
        )
        return True


def is_caught_up(group: Group, replica_id: int) -> bool:
    """Returns whether a replica of a group led here has nearly the whole log. Under a rate limit,
    even a few entries may take minutes."""
    if not 0 < group.match_index(replica_id) >= group.last_index - _LAG_ENTRIES_MAX:
        return False
    return not group.core.progress[replica_id].is_paced


def _is_steady(group: Group) -> bool:
    """Returns whether no configuration change or leadership transfer is in progress."""
    return (
        not group.configuration.is_joint
        and group.configuration_index <= group.commit_index
        and not group.core.transferee
    )
