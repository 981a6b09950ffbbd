"""Assembles a node's coordinator of Kafka groups, and runs its background work.

Groups are divided among shards, which are the partitions of an internal topic. This module creates
that topic on first use, keeps a term running for each shard that the node should coordinate, and
deletes abandoned groups. A group's key is its escaped name.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from cluster.api import Cluster, PeerError
from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.leading import while_leading
from node.base.background.timing import every
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import paced
from node.delivery.kafka_groups.commits import GroupCommits
from node.delivery.kafka_groups.locator import (
    FIND_S,
    READ_RECORDS,
    REMOVE_MEMBER,
    CoordinatorLocator,
    records_here,
)
from node.delivery.kafka_groups.membership import GroupMembership
from node.delivery.kafka_groups.model import (
    GroupError,
    GroupRefused,
    GroupType,
    MemberClaim,
    PartitionName,
)
from node.delivery.kafka_groups.offsets import GroupOffsets
from node.delivery.kafka_groups.removal import GroupRemoval
from node.delivery.kafka_groups.terms import STEP_S, CoordinatorTerm, CoordinatorTerms
from node.delivery.kafka_groups.topic_patterns import TopicPatterns
from node.delivery.unused import expires_in_ms, reap
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.coordinator_placement import (
    CoordinatorPlacement,
    TopicPlanner,
    group_among,
)
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.group_records import stored_keys
from node.store.metadata.objects.group_summary import GroupSummary, group_summaries
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.topics.model import GROUPS_TOPIC
from node.v1.groups_pb2 import RemoveGroupMember

logger = logging.getLogger(__name__)

EMPTY_GROUP_MS = 600_000  # An empty group without offsets is deleted after this time.
_WATCH_S = 1.0
_SWEEP_S = 60.0
_CREATE_AGAIN_S = 1.0


class GroupCoordinator:
    """A node's entry point to Kafka groups.

    A request gets the group's term from `term_of`, opens the group in that term, and passes both to
    `membership`, `commits` or `removal`.
    """

    def __init__(
        self,
        cluster: Cluster,
        router: PartitionRouter,
        access: CatalogAccess,
        objects: CatalogObjects,
        tasks: TaskGroup,
        plan_topic: TopicPlanner,
    ) -> None:
        self._cluster = cluster
        self._objects = objects
        self._offsets = GroupOffsets(router, access)
        self._placement = CoordinatorPlacement(router, access, plan_topic, GROUPS_TOPIC)
        self._creating = asyncio.Lock()
        self._creation_pause = Deadline(0)
        self._creation_failure = ""
        self._is_placed = asyncio.Event()  # set once the internal topic exists
        self._background = KeyedTasks(tasks, "consumer groups")
        self._checked_changes = 0  # the catalog's `object_changes` at the last `_watch`
        self._next_sweep = Deadline(_SWEEP_S)
        self._cleaned: dict[str, GroupSummary] = {}  # the groups that a cleanup has spared
        # Until the catalog or the shards change or this wall time comes, no group needs a cleanup.
        self._clean_state: object = None
        self._clean_until_ms = math.inf
        self.locator = CoordinatorLocator(cluster, router)
        self._terms = CoordinatorTerms(
            cluster, router, access, objects, self._offsets, self.locator, tasks
        )
        self.membership = GroupMembership(access.catalog, self._offsets, cluster.platform.random)
        self.patterns = TopicPatterns(access.catalog)
        cluster.on_change(self.patterns.catalog_changed)
        self.commits = GroupCommits(router, self._offsets)
        self.removal = GroupRemoval(self._offsets, self.commits)
        cluster.calls.serve(REMOVE_MEMBER, self._remove_here)
        router.offer(READ_RECORDS.method.path, records_here)
        router.watch_edits(self._catalog_changed)
        self._catalog_changed()
        tasks.start(self._watch_partitions(), name="consumer groups")
        placing = while_leading(cluster.machine, self._place_for_stored_members)
        tasks.start(placing, name="group placement")

    async def find(self, keys: Sequence[str]) -> list[int | GroupRefused]:
        """Returns the node of each group's coordinator. The first call creates the partitions."""
        try:
            await self._place()
        except GroupRefused as refused:
            return [refused] * len(keys)
        shards = self.locator.shards
        deadline = Deadline(FIND_S)
        by_shard = dict[int, int | GroupRefused]()
        nodes = []
        async for key in paced(keys):
            shard = group_among(shards, key)
            if shard not in by_shard:
                try:
                    by_shard[shard] = await self.locator.find(key, deadline)
                except GroupRefused as refused:
                    by_shard[shard] = refused
            nodes.append(by_shard[shard])
        return nodes

    async def term_of(self, key: str) -> CoordinatorTerm:
        """Raises GroupRefused unless this node is the group's coordinator."""
        if self._placement.known is None:
            await self._place()
            await self.locator.find(key, Deadline(STEP_S))
        return await self._terms.at(self.locator.shard_of(key))

    async def catch_up(self) -> None:
        """Waits until the catalog has the topics, subscriptions and rights that exist now."""
        await self._terms.catch_up()

    def has_subscriptions(self, key: str, partitions: Iterable[PartitionName]) -> bool:
        """Returns whether the catalog has the partitions, and the group's subscription on each."""
        highest_partitions = dict(sorted(partitions))
        for name, partition in highest_partitions.items():
            if (subscribed := self._offsets.find(key, name)) is None:
                return False
            topic, _ = subscribed
            if partition >= topic.partitions:
                return False
        return True

    def terms(self) -> list[CoordinatorTerm]:
        """Returns the terms that this node has begun and that have not ended."""
        return list(self._terms.current().values())

    async def own_groups(self) -> list[tuple[CoordinatorTerm, str]]:
        """Returns the keys of the stored groups that this node coordinates, each with its term.
        Raises GroupRefused while any group lacks a coordinator, since a listing would mislead."""
        if self._placement.known is None:
            await self.catch_up()
            if not stored_keys(self._objects.catalog):
                return []
            await self._place()  # A restore or a mirror has brought the groups.
        await self.locator.await_all()
        try:
            terms = {shard: await self._terms.at(shard) for shard in self._own_shards()}
        except GroupRefused as refused:
            raise GroupRefused(GroupError.COORDINATOR_LOAD_IN_PROGRESS) from refused
        if terms:
            await self.catch_up()
        keys = paced(stored_keys(self._objects.catalog) if terms else [])
        return [
            (term, key) async for key in keys if (term := terms.get(self.locator.shard_of(key)))
        ]

    async def _remove_here(self, request: RemoveGroupMember) -> Empty:
        try:
            term = await self.term_of(request.key)
            await term.load(request.key)
            with term.open(request.key) as group:
                await self.membership.leave(term, group, [MemberClaim(request.member_id)])
        except (GroupRefused, RequestRefused) as refused:
            raise PeerError("RETRY", str(refused)) from refused
        return Empty()

    def _own_shards(self) -> list[int]:
        locator = self.locator
        node_id = self._cluster.node_id
        return [shard for shard in locator.shards if locator.node_at(shard) == node_id]

    async def _place(self) -> None:
        """Returns when the partitions exist. Raises GroupRefused if they cannot be created now."""
        if self._placement.known is not None:
            return
        async with self._creating:
            if self._placement.known is None and not self._creation_pause.left_s():
                await self._try_to_create()
        if self._placement.known is None:
            raise GroupRefused(GroupError.COORDINATOR_NOT_AVAILABLE, self._creation_failure)

    async def _try_to_create(self) -> None:
        try:
            await self._placement.create(Deadline(STEP_S))
        except RequestRefused as refused:
            self._creation_pause = Deadline(_CREATE_AGAIN_S)
            failure = f"{GROUPS_TOPIC} cannot be created yet: {refused}"
            if failure != self._creation_failure:
                logger.info("%s", failure)
            self._creation_failure = failure

    def _catalog_changed(self) -> None:
        if self._placement.known is not None:
            self._is_placed.set()

    async def _watch_partitions(self) -> None:
        await self._is_placed.wait()
        async for _ in every(_WATCH_S):
            if self._placement.known is not None:
                self._watch()

    async def _place_for_stored_members(self) -> None:
        """Creates the partitions if a group has members without them, as in data from before 0.4.0
        or after the topic was deleted. Members that never return would otherwise not time out."""
        catalog = self._objects.catalog
        next_check = Deadline(0)
        async for _ in every(_WATCH_S):
            if self._placement.known is None and not next_check.left_s():
                next_check = Deadline(_SWEEP_S)
                if any(summary.has_members for summary in group_summaries(catalog).values()):
                    with suppress(GroupRefused):
                        await self._place()

    def _watch(self) -> None:
        """Begins and ends terms as shards move, even without requests, and starts due cleanups."""
        shards = self._own_shards()
        terms = self._terms.current()
        for shard in terms.keys() - set(shards):
            self._terms.end(shard)
        for shard in shards:
            term = terms.get(shard)
            if term is None or not term.is_loaded or term.store.is_remote:
                self._background.start(shard, self._load_shard, shard)
        changes = self._objects.catalog.object_changes
        if self._checked_changes != changes:
            self._checked_changes = changes
            for term in self.terms():
                for group in term.hosted():
                    group.check_catalog_object()
        if not self._next_sweep.left_s():
            self._next_sweep = Deadline(_SWEEP_S)
            self._background.start("cleanup", self._sweep)

    async def _load_shard(self, shard: int) -> None:
        """Loads the groups with members, so that those time out even if none of them returns."""
        with suppress(GroupRefused):
            term = await self._terms.at(shard)
            if term.is_loaded:
                if term.used_bytes:  # A remote store must find out that it was replaced.
                    await term.store.confirm(Deadline(STEP_S))
                return
            groups = group_summaries(self._objects.catalog)
            active = (key for key, summary in groups.items() if summary.has_members)
            keys = {key for key in active if self.locator.shard_of(key) == shard}
            for key in sorted(keys.union(term.store.keys)):
                await asyncio.sleep(0)
                await term.load(key)
                with suppress(GroupRefused), term.open(key):
                    pass  # Once opened, a group with members stays in memory.
            term.is_loaded = True

    def _has_subscription(self, key: str, summary: GroupSummary) -> bool:
        group_type = GroupType(summary.stored_type)
        return any(self._offsets.is_kept(key, group_type, topic) for topic in summary.topics)

    async def _sweep(self) -> None:
        """Cleans up the groups that have been empty for EMPTY_GROUP_MS."""
        catalog = self._objects.catalog
        now_ms = self._cluster.time.confirmed_ms()
        terms = self._terms.current()
        shards = self.locator.shards
        state = catalog.version, [(shard, term.epoch) for shard, term in terms.items()]
        if not (terms and shards) or (state == self._clean_state and now_ms < self._clean_until_ms):
            return
        self._clean_state = state
        self._clean_until_ms = math.inf
        cleaned, self._cleaned = self._cleaned, {}
        expired = {}
        async for key, summary in paced(list(group_summaries(catalog).items())):
            if (term := terms.get(group_among(shards, key))) is None:
                continue
            if summary.has_members and not term.has_members(key):
                term.is_loaded = False  # A restore or an earlier term has written the object.
            if summary.has_members or self.membership.read_only(summary.topics):
                continue
            # A cleanup deletes only subscriptions without offsets, and groups without
            # subscriptions.
            is_checked = summary.has_all_offsets or cleaned.get(key) is summary
            if is_checked and self._has_subscription(key, summary):
                if not summary.has_all_offsets:
                    self._cleaned[key] = summary
                continue
            left_ms = expires_in_ms(EMPTY_GROUP_MS, now_ms - summary.row.modified_at_ms)
            self._clean_until_ms = min(self._clean_until_ms, now_ms + left_ms)
            if not left_ms:
                expired[key] = term, key, summary
        await reap("consumer group", expired, lambda args: self._clean_up(*args), at_once=1)

    async def _clean_up(self, term: CoordinatorTerm, key: str, summary: GroupSummary) -> None:
        await asyncio.sleep(0)
        await term.load(key)
        with suppress(GroupRefused), term.open(key) as group:
            if group.machine.is_idle and group.catalog_object is summary.row:
                await self.removal.clean_up(term, group)
                self._cleaned[key] = summary
