"""Makes the controller's leader the coordinator of all consumer groups."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.tasks import TaskGroup
from node.base.background.leading import while_leading
from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.commits import GroupCommits
from node.delivery.kafka_groups.locator import REMOVE_MEMBER, CoordinatorLocator
from node.delivery.kafka_groups.membership import GroupMembership
from node.delivery.kafka_groups.model import GroupError, GroupRefused, MemberClaim
from node.delivery.kafka_groups.offsets import GroupOffsets
from node.delivery.kafka_groups.removal import GroupRemoval
from node.delivery.kafka_groups.term import CoordinatorTerm
from node.delivery.unused import expires_in_ms, reap
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.access import ObjectStore
from node.store.metadata.objects.endpoints import endpoints_of
from node.store.metadata.objects.group_summary import GroupSummary, group_summaries
from node.store.metadata.partition_router import PartitionRouter
from node.v1.groups_pb2 import RemoveGroupMember

EMPTY_GROUP_MS = 600_000  # An empty group without offsets is deleted after this time.
_WATCH_S = 1.0
_SWEEP_S = 60.0
_GROUPS_PER_TURN = 500
# A node that has just started needs a moment to advertise its own port.
_HAND_OVER_TICKS = 3
_PROTOCOL = "kafka"


class GroupCoordinator:
    """Exists on every node. `membership`, `commits` and `removal` work on a group that the current
    `term` has opened."""

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        objects: ObjectStore,
        tasks: TaskGroup,
    ) -> None:
        self._cluster = cluster
        self._objects = objects
        self._tasks = tasks
        self._offsets = GroupOffsets(router, access)
        self._term: CoordinatorTerm | None = None
        self._cleaned: dict[str, GroupSummary] = {}  # the groups that a cleanup has spared
        # Until the catalog changes or this wall time comes, no group needs a cleanup.
        self._clean_version, self._clean_until_ms = 0, math.inf
        self.locator = CoordinatorLocator(cluster, router)
        self.membership = GroupMembership(access.catalog, self._offsets, cluster.platform.random)
        self.commits = GroupCommits(router, self._offsets)
        self.removal = GroupRemoval(self._offsets, self.commits)
        cluster.calls.serve(REMOVE_MEMBER, self._remove_here)
        tasks.start(while_leading(cluster.machine, self._coordinate), name="consumer groups")

    def term(self) -> CoordinatorTerm:
        """Raises GroupRefused unless this node is the coordinator."""
        if self._term is None or not self._term.is_current:
            self._term = None
            controller = self._cluster.host.groups.get(CONTROLLER_GROUP_ID)
            if controller is None or not controller.elected_term or not self.locator.is_enabled:
                raise GroupRefused(GroupError.NOT_COORDINATOR)
            if not controller.is_leader:  # It has not applied the log of earlier terms yet.
                raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS)
            wall_ms = self._cluster.platform.clock.wall_ms()
            self._term = CoordinatorTerm(
                controller, self._objects, self._offsets, self._tasks, wall_ms
            )
        return self._term

    async def _remove_here(self, request: RemoveGroupMember) -> Empty:
        try:
            term = self.term()
            with term.open(request.key) as group:
                await self.membership.leave(term, group, [MemberClaim(request.member_id)])
        except (GroupRefused, RequestRefused) as refused:
            raise PeerError("RETRY", str(refused)) from refused
        return Empty()

    async def _coordinate(self) -> None:
        sweep: Deadline | None = None
        ticks = 0
        try:
            async for _ in every(_WATCH_S):
                with suppress(GroupRefused):  # The cluster may have nodes of an older version.
                    term = self.term()
                    if (ticks := ticks + 1) % _HAND_OVER_TICKS == 0:
                        await self._move_to_a_listener()
                    if sweep is None or not sweep.left_s():
                        await (self._load(term) if sweep is None else self._sweep(term))
                        sweep = Deadline(_SWEEP_S)
        finally:
            self._clean_version = 0  # A sweep may have been interrupted.
            if self._term is not None and not self._term.is_current:
                self._term = None

    async def _move_to_a_listener(self) -> None:
        """Hands the controller over if only other nodes can be reached by the groups' clients."""
        cluster, catalog = self._cluster, self._objects.catalog
        row = catalog.group(CONTROLLER_GROUP_ID)
        if row is None or _PROTOCOL in endpoints_of(catalog, cluster.node_id):
            return
        for node_id in map(row.node_of, row.observed.voters or row.founding):
            is_fit = cluster.is_alive(node_id) and cluster.may_lead(node_id)
            if is_fit and _PROTOCOL in endpoints_of(catalog, node_id):
                with suppress(PeerError):
                    await cluster.transfer_leadership(
                        CONTROLLER_GROUP_ID, from_node=cluster.node_id, to_node=node_id
                    )
                return

    async def _load(self, term: CoordinatorTerm) -> None:
        """Loads the groups with members, so that those time out even if none of them returns."""
        groups = group_summaries(self._objects.catalog)
        for key in sorted(key for key, summary in groups.items() if summary.has_members):
            await asyncio.sleep(0)
            with suppress(GroupRefused), term.open(key):
                pass

    async def _sweep(self, term: CoordinatorTerm) -> None:
        """Cleans up the groups that have been empty for EMPTY_GROUP_MS."""
        catalog, now_ms = self._objects.catalog, self._cluster.time.confirmed_ms()
        if catalog.version == self._clean_version and now_ms < self._clean_until_ms:
            return
        self._clean_version, self._clean_until_ms = catalog.version, math.inf
        cleaned, self._cleaned = self._cleaned, {}
        expired = {}
        for number, (key, summary) in enumerate(group_summaries(catalog).items(), 1):
            if number % _GROUPS_PER_TURN == 0:
                await asyncio.sleep(0)
            if summary.has_members:
                continue
            is_checked = summary.has_all_offsets or cleaned.get(key) is summary
            if is_checked and any(self._offsets.is_kept(key, name) for name in summary.topics):
                if not summary.has_all_offsets:
                    self._cleaned[key] = summary
                continue
            left_ms = expires_in_ms(EMPTY_GROUP_MS, now_ms - summary.row.modified_at_ms)
            self._clean_until_ms = min(self._clean_until_ms, now_ms + left_ms)
            if not left_ms:
                expired[key] = key, summary
        await reap("consumer group", expired, lambda one: self._clean_up(term, *one), at_once=1)

    async def _clean_up(self, term: CoordinatorTerm, key: str, summary: GroupSummary) -> None:
        await asyncio.sleep(0)
        with suppress(GroupRefused), term.open(key) as group:
            if group.machine.is_idle and group.row is summary.row:
                await self.removal.clean_up(term, group)
                self._cleaned[key] = summary
