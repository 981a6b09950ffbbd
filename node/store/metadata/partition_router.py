"""Locates topics and partition leaders, and sends operations to a leader from any node.

Every node has the whole catalog, so lookups are local. An unknown name may just have been created
through another node, so the router catches up with the controller before it reports "not found".

`PartitionRouter.ask` delivers an operation (partition_operations.py) to the leader's node, where
operation_runner.py runs it. It waits while there is no leader, and retries when leadership moves.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any, get_type_hints

from cluster.api import (
    Cluster,
    ControllerUnavailable,
    Leadership,
    NotLeader,
    PeerError,
    PeerMethod,
    peer_method,
)
from cluster.interfaces import CorruptRow, StorageError
from cluster.tasks import TaskGroup
from node.base.config import names_any_host
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, not_enabled
from node.base.rpc.fan_out import ask_all
from node.base.work.budget import LARGE_BYTES
from node.store.metadata.backlogs import backlog_refusal, oversized_backlogs
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.cluster_version import raise_cluster_version
from node.store.metadata.epoch_waits import EpochWaits
from node.store.metadata.failovers import Failovers
from node.store.metadata.instances import Instances
from node.store.metadata.leaderships import Leaderships
from node.store.metadata.operation_runner import OperationRunner, retry_response
from node.store.metadata.partition_operations import (
    DeletedInDoubt,
    LeaderNotReady,
    PartitionOperation,
    propose,
)
from node.store.metadata.read_only import read_only_state
from node.store.metadata.settlement_holds import SettlementHolds
from node.store.metadata.topics.model import PARTITIONS_PER_TOPIC_MAX, Subscription, Topic
from node.store.metadata.topics.names import full_name as full_name
from node.store.metadata.workers import worker_of
from node.store.replica.local import LocalReplica, LocalReplicas
from node.store.replica.repair import repair_replica
from node.store.replica.shared_store import SharedStore
from node.v1 import forward_pb2 as wire
from node.v1.growth_pb2 import FenceEpochRequest, FenceEpochResponse
from quorumq.channel import Kind, WireMessage, method
from quorumq.v1 import errors_pb2 as pb

__all__ = [
    "SMALL_PARTITION_SHARE",
    "DeletedInDoubt",
    "LeaderNotReady",
    "PartitionOperation",
    "PartitionRouter",
    "full_name",
    "growth_unfinished",
    "no_partition",
    "propose",
    "require_topic",
    "topic_deleted",
]

SMALL_PARTITION_SHARE = 1 / 8  # the usual `reserve_share` of `refuse_if_full`

_RETRY_S = 0.02
_ATTEMPT_S_MAX = 3.0
# An attempt waits for two writes, and a backup's hold between them lasts for up to two more.
_WRITES_PER_ATTEMPT = 4
_RELAY_RETRY_S = 0.25
_REFRESH_TIMEOUT_S = 1.0
_REACHABILITY_POLL_S = 0.25  # No event reports that a node has become unreachable.


class PartitionRouter:
    """Routes the requests of one node to the leaders of partitions."""

    def __init__(
        self,
        cluster: Cluster,
        catalog: TopicCatalog,
        replicas: LocalReplicas,
        settlement_holds: SettlementHolds,
    ) -> None:
        self.catalog = catalog
        self.settlement_holds = settlement_holds
        self.node_id = cluster.node_id
        self.running_clock = cluster.running_clock
        self.load = cluster.load
        self.wall_ms = cluster.time.now_ms
        self._cluster = cluster
        self.allowing_for_writes = cluster.disk.allowing_for_writes
        self._replicas = replicas
        self.attention = replicas.attention
        self.instances = Instances(cluster, catalog, replicas)
        self._leaderships = Leaderships(cluster, catalog)
        self.failovers = Failovers(cluster, self._leaderships)
        self._epoch_waits = EpochWaits(catalog)
        self.runner = OperationRunner(cluster, catalog, replicas, self.instances, self.led_here)
        self._fence_epoch = self.offer("partition.fence_epoch", self._fence_epoch_here)
        # Services reach these methods through the router.
        self.is_deleted = catalog.is_group_deleted
        self.led = replicas.led
        self.replicas = replicas.all
        self.leadership = self._leaderships.of
        self.watch_leaders = self._leaderships.watch
        self.lost = self._leaderships.forget
        self.watch_edits(self._epoch_waits.check_all_topics)
        self.watch_catalog(self._epoch_waits.check_shared_topics)

    # --- topics ----------------------------------------------------------------------------------

    async def topic(self, name: str, topic_id: str | None, deadline: Deadline) -> Topic:
        """Returns a topic. Raises RequestRefused BAD_NAME, TOPIC_NOT_FOUND or TOPIC_REPLACED."""
        full = full_name(name)
        topic = self.catalog.topic_by_name(full)
        if topic is not None and topic_id in (None, topic.topic_id):
            return topic
        await self._refresh(deadline, f"topic {full}")
        return require_topic(self.catalog, full, topic_id)

    async def with_partition(self, topic: Topic, partition: int, deadline: Deadline) -> Topic:
        """Returns the topic, refreshed if the partition may just have been added. Raises
        RequestRefused NO_LEADER if the controller is unavailable."""
        is_possible = partition < PARTITIONS_PER_TOPIC_MAX
        if partition < topic.partitions or not is_possible:
            return topic
        topic = self.catalog.topic(topic.number) or topic
        if partition >= topic.partitions:
            await self._refresh(deadline, f"partition {partition} of {topic.name}")
        return self.catalog.topic(topic.number) or topic

    @property
    def is_catalog_current(self) -> bool:
        """False after a restart, until this node has caught up with the controller."""
        return self._replicas.is_catalog_current

    async def latest(self, topic: Topic) -> Topic:
        """Returns the current topic, or the local version if the controller is slow to answer."""
        with suppress(RequestRefused):
            await self._refresh(Deadline(_REFRESH_TIMEOUT_S), topic.name)
        return self.catalog.topic(topic.number) or topic

    async def with_all_partitions(self, topic: Topic) -> Topic:
        """Returns the topic with every partition that was added before this call. Raises
        RequestRefused NO_LEADER if neither the controller nor a partition confirms that."""
        try:
            await self._refresh(Deadline(_REFRESH_TIMEOUT_S), topic.name)
        except RequestRefused:
            topic = self.catalog.topic(topic.number) or topic
            if not await self._has_not_grown(topic):
                text = f"{topic.name} may have more partitions, and the controller does not answer"
                raise RequestRefused("NO_LEADER", text) from None
        return self.catalog.topic(topic.number) or topic

    async def _has_not_grown(self, topic: Topic) -> bool:
        """A growth fences every partition before it adds any, so one leader can rule it out."""
        if self.catalog.is_passive(topic.number):
            return False  # A copy gets its partitions and its fences in any order.
        group_id = next(filter(self.reaches_leader, topic.group_ids), topic.group_ids[0])
        deadline = Deadline(_REFRESH_TIMEOUT_S)
        try:
            fence = await self.ask(group_id, self._fence_epoch, FenceEpochRequest(), deadline)
        except RequestRefused:
            return False
        return fence.partition_epoch <= topic.partition_epoch

    async def _fence_epoch_here(
        self, local: LocalReplica, _request: FenceEpochRequest
    ) -> FenceEpochResponse:
        await local.group.read_index()
        return FenceEpochResponse(partition_epoch=local.store.machine.fence.epoch)

    async def next_epoch(self, topic: Topic, deadline: Deadline | None = None) -> Topic:
        """Returns the topic once it has a newer slot map. Raises RequestRefused TOPIC_NOT_FOUND
        when it is deleted, and NO_LEADER at the deadline."""
        while (current := self.catalog.topic(topic.number)) is not None:
            if current.partition_epoch > topic.partition_epoch:
                return current
            try:
                await self._epoch_waits.change(current, deadline)
            except TimeoutError:
                raise growth_unfinished(topic) from None
        raise topic_deleted()

    async def growths(self, topic: Topic) -> AsyncIterator[tuple[Topic, range]]:
        """Yields the topic and its added partitions after each growth, until it is deleted."""
        while True:
            try:
                grown = await self.next_epoch(topic)
            except RequestRefused:
                return
            yield grown, range(topic.partitions, grown.partitions)
            topic = grown

    async def settled(self, topics: Sequence[Topic], deadline: Deadline) -> list[Topic]:
        """Returns the topics once every growth that began before this call has finished."""
        await self._refresh(deadline, "the number of partitions")
        current = [self.catalog.topic(topic.number) or topic for topic in topics]
        return [
            await self.next_epoch(topic, deadline) if topic.pending_partitions else topic
            for topic in current
        ]

    def watch_catalog(self, changed: Callable[[], None]) -> None:
        """Calls `changed` after each change of the catalog. It must be quick and must not wait."""
        self._cluster.on_change(lambda _changes: changed())

    def watch_edits(self, changed: Callable[[], None]) -> None:
        """Works like `watch_catalog`, but ignores changes that affect only shared topics."""
        self._watch_value(lambda: self.catalog.edits, 0, changed)

    def watch_read_only(self, changed: Callable[[], None]) -> None:
        """Calls `changed` whenever a mirror may have made topics read-only or writable."""
        self._watch_value(partial(read_only_state, self.catalog), (), changed)

    def _watch_value(
        self, read: Callable[[], object], seen: object, changed: Callable[[], None]
    ) -> None:
        def compare() -> None:
            nonlocal seen
            value = read()
            if value != seen:
                seen = value
                changed()

        self.watch_catalog(compare)

    async def is_producer_id(self, producer_id: int, deadline: Deadline) -> bool:
        """Returns whether the controller has allocated the id. Raises RequestRefused NO_LEADER."""
        if producer_id < self.catalog.numbers.next_producer_id:
            return True
        await self._refresh(deadline, f"producer {producer_id}")
        return producer_id < self.catalog.numbers.next_producer_id

    async def _refresh(self, deadline: Deadline, unknown: str) -> None:
        """Catches up with the controller. `unknown` names the missing item in the error."""
        try:
            await self._cluster.controller.refresh(timeout_ms=int(deadline.left_s() * 1000))
        except ControllerUnavailable as error:
            raise RequestRefused(
                "NO_LEADER", f"{unknown} is not known here, and {error}"
            ) from error

    def group_id(self, topic: Topic, partition: int) -> int:
        """Returns the Raft group of a partition. Raises RequestRefused PARTITION_NOT_FOUND."""
        if not 0 <= partition < topic.partitions:
            raise no_partition(topic, partition)
        return topic.group_ids[partition]

    # --- leaders ---------------------------------------------------------------------------------

    def led_here(self, group_id: int, *, loads: bool = True) -> LocalReplica | None:
        """Returns the local replica if it is the leader and ready to serve.

        The partition of a shared topic is loaded on demand. With `loads=False`, it is returned only
        if it is already in memory, and the call does not delay its unloading.
        """
        if loads and (host := self.instances.host(group_id)) is not None:
            local = self.instances.get(group_id) if host.store.leader_term else None
        else:
            local = self._replicas.get(group_id)
        if local is None or not (local.group.is_leader and local.store.leader_term):
            return None
        return local

    def consumed(self) -> list[LocalReplica]:
        """Returns the partitions led here that have a queue, a stream owner or a redrive."""
        return self.led_among(self.attention.consumed)

    def led_among(self, group_ids: Iterable[int]) -> list[LocalReplica]:
        """Returns those of the partitions that are led here, except those of passive topics."""
        is_passive = self.catalog.is_passive
        return [one for one in self._replicas.led_among(group_ids) if not is_passive(one.topic)]

    def elected_term(self, group_id: int) -> int:
        """Returns the term in which this node leads the partition, even if not ready, or 0."""
        local = self.instances.host(group_id) or self._replicas.get(group_id)
        return 0 if local is None else local.group.elected_term

    def local(self, group_id: int) -> LocalReplica | None:
        """Returns this node's replica of a partition, and loads it if it is an instance."""
        return self.instances.get(group_id) or self._replicas.get(group_id)

    def keeps_up(self, local: LocalReplica) -> bool:
        """Returns whether the local replica appears to be receiving new entries."""
        return self._cluster.keeps_up(local.raft)

    def other_node(self, group_id: int, failures: int) -> int:
        """Chooses another node to read from: the leader first, and the next voter after each
        failure. Returns 0 if none is known."""
        nodes: dict[int, None] = {}
        leadership = self.leadership(group_id)
        if leadership is not None:
            nodes[leadership[0]] = None
        row = self.catalog.host_group(group_id)
        if row is not None:
            for replica_id in row.observed.voters or row.founding:
                nodes[row.node_of(replica_id)] = None
        nodes.pop(self.node_id, None)
        return list(nodes)[failures % len(nodes)] if nodes else 0

    def leader(self, group_id: int) -> pb.Leader | None:
        """Describes the leader for clients. Returns None while no leader is known."""
        return self.describe_leader(self.leadership(group_id))

    def describe_leader(self, leadership: Leadership | None) -> pb.Leader | None:
        """Converts a leadership to the form in which clients receive it."""
        if leadership is None:
            return None
        node_id, term = leadership
        member = self.catalog.member(node_id)
        advertised = "" if member is None else self._cluster.advertised(member)
        return pb.Leader(
            node_id=self.catalog.machine_of(node_id),
            worker=worker_of(self.catalog, node_id),
            client_endpoint=client_endpoint(advertised),
            leader_epoch=term,
        )

    async def hold(
        self, group_id: int, deadline: Deadline, *, not_this: Leadership | None = None
    ) -> Leadership:
        """Waits until the partition has a leadership other than `not_this`. Raises RequestRefused
        NO_LEADER at the deadline, and TOPIC_NOT_FOUND if the topic is deleted."""
        known = self.leadership(group_id)
        if known is not None and known != not_this:
            return known
        try:
            async with asyncio.timeout(deadline.left_s()):
                while (known := self.leadership(group_id)) is None or known == not_this:
                    if self.is_deleted(group_id):
                        raise topic_deleted()
                    await self._leaderships.change(group_id, known)
        except TimeoutError:
            raise RequestRefused("NO_LEADER", "the partition has no leader") from None
        return known

    def watch_led(self, changed: Callable[[int], None]) -> None:
        """Calls `changed` whenever a partition may have joined or left those that `led` returns."""
        self._cluster.watch_leaders(changed)
        self.instances.led_watchers.append(changed)

    def reaches_leader(self, group_id: int) -> bool:
        """Returns whether the partition's leader is known and this node is in contact with it."""
        leadership = self.leadership(group_id)
        return leadership is not None and self.reaches(leadership[0])

    def reaches(self, node_id: int) -> bool:
        """Returns whether a node is alive and connected. A broken connection reveals a killed node
        sooner than missing heartbeats do."""
        if node_id == self.node_id:
            return True
        return self._cluster.is_alive(node_id) and self._cluster.trouble(node_id) is None

    def is_leaderless(self, group_id: int) -> bool:
        """Returns whether this node knows no leader of the group."""
        return self.leadership(group_id) is None

    def lacks_leader(self, topic: Topic, partition: int) -> bool:
        """Returns whether the partition exists and has no known leader."""
        return any(map(self.is_leaderless, topic.group_ids[partition : partition + 1]))

    # --- sending operations ----------------------------------------------------------------------

    def offer[M: WireMessage, N: WireMessage](
        self,
        path: str,
        run: Callable[[LocalReplica, M], Awaitable[N]],
        *,
        changes: bool = False,
        relays: bool = False,
        edits_request: bool = False,
        run_parked: Callable[[LocalReplica, Topic, M], Awaitable[N | None]] | None = None,
    ) -> PartitionOperation[M, N]:
        """Registers an operation on this node, and returns the handle to pass to `ask`.

        The annotations of `run` determine the messages that nodes exchange for it.
        """
        function = run.func if isinstance(run, partial) else run
        request, response = _message_types(getattr(function, "__func__", function))
        unary = method(path, Kind.UNARY, request, response)
        operation = PartitionOperation(unary, run, changes, relays, edits_request, run_parked)
        self._cluster.calls.serve(_peer_method(path), partial(self._serve_peer, operation))
        return operation

    async def ask[Q, R](
        self,
        group_id: int,
        operation: PartitionOperation[Q, R],
        request: Q,
        deadline: Deadline,
        *,
        keeps_doubt: bool = False,
    ) -> R:
        """Returns the leader's response. Raises RequestRefused with the leader's refusal, with
        NO_LEADER, or with OUTCOME_UNKNOWN if an operation that `changes` may have taken effect.
        With `keeps_doubt`, a refusal has no known outcome after an unanswered attempt."""
        last_failure = "the partition has no leader"
        in_doubt = False  # An attempt may have taken effect without a response.
        attempts = 0
        while deadline.left_s() > 0 or (operation.changes and self._extend_if_held(deadline)):
            try:
                node_id, leadership = await self._choose_node(
                    group_id, operation, deadline, attempts
                )
            except RequestRefused as refused:
                if refused.reason == "NO_LEADER":
                    break
                if in_doubt and operation.changes:
                    raise DeletedInDoubt.from_error(refused.error) from None
                raise
            attempts += 1
            try:
                answer = await self._ask_once(
                    node_id, group_id, operation, request, deadline, relay=leadership is None
                )
            except PeerError as error:
                if error.code == "UNIMPLEMENTED":
                    raise not_enabled(operation.method.path) from error
                role = "leads" if leadership else "relays"
                last_failure = f"node {node_id} {role}, but: {error}"
                in_doubt = True
                await asyncio.sleep(min(_RETRY_S, deadline.left_s()))
                continue
            if not isinstance(answer, wire.OperationResponse):
                return answer
            match answer.WhichOneof("outcome"):
                case "response":
                    encoded = answer.response
                    if len(encoded) >= LARGE_BYTES:
                        await asyncio.sleep(0)  # Decoding gets its own iteration of the loop.
                    return operation.method.decode_response(encoded)
                case "error":
                    if in_doubt and keeps_doubt:
                        answer.error.outcome_known = False
                    raise RequestRefused.from_error(answer.error)
            last_failure = answer.retry.message
            in_doubt |= answer.retry.reason == wire.RETRY_REASON_IN_DOUBT
            if leadership and answer.retry.reason == wire.RETRY_REASON_NOT_LEADER:
                self.lost(group_id, leadership)
            await asyncio.sleep(min(_RETRY_S, deadline.left_s()))
        if in_doubt and operation.changes:
            raise RequestRefused("OUTCOME_UNKNOWN", last_failure, retriable=True)
        raise RequestRefused("NO_LEADER", last_failure)

    def write_deadline(self, within_s: float) -> Deadline:
        """Returns a deadline for an operation that writes. It is later while the disks are slow."""
        return Deadline(self.allowing_for_writes(within_s))

    def _extend_if_held(self, deadline: Deadline) -> bool:
        """Gives a change more time if a backup may be delaying it, and returns whether it did."""
        if is_held := self.settlement_holds.is_active:
            deadline.at = Deadline(_ATTEMPT_S_MAX).at
        return is_held

    async def ask_all[Q, R](
        self,
        group_ids: Sequence[int],
        operation: PartitionOperation[Q, R],
        request: Q,
        deadline: Deadline,
    ) -> list[R | RequestRefused]:
        """Returns each leader's result in the order of `group_ids`. Leaderless groups run last."""

        async def ask(group_id: int) -> R:
            return await self.ask(group_id, operation, request, deadline)

        return await ask_all(group_ids, ask, comes_last=self.is_leaderless)

    async def ask_node[Q, R](
        self, node_id: int, method: PeerMethod[Q, R], request: Q, deadline: Deadline
    ) -> R | None:
        """Works like `PeerCalls.try_ask`, but stops waiting once the node is unreachable. A long
        deadline thus gives time to a slow node, and loses none to one that has failed."""
        try_ask = partial(self._cluster.calls.try_ask, node_id, method, request, deadline.left_s())
        if node_id == self.node_id:
            return await try_ask()
        async with TaskGroup("ask-node") as tasks:
            asking = tasks.start(try_ask(), name=method.name)
            while self.reaches(node_id) and not asking.done():
                await asyncio.wait([asking], timeout=_REACHABILITY_POLL_S)
            tasks.cancel()
        return None if asking.cancelled() else asking.result()

    async def _choose_node[Q, R](
        self, group_id: int, operation: PartitionOperation[Q, R], deadline: Deadline, attempts: int
    ) -> tuple[int, Leadership | None]:
        """Returns the leader's node and its leadership, or a node that can relay the request and
        None. Raises the errors of `hold`."""
        if operation.relays and not self.reaches_leader(group_id):
            if attempts:  # usually an election is under way, and no node knows a leader
                with suppress(RequestRefused):
                    await self.hold(group_id, Deadline(min(_RELAY_RETRY_S, deadline.left_s())))
            relays = [
                member.node_id
                for member in self.catalog.members()
                if member.node_id != self.node_id and self.reaches(member.node_id)
            ]
            is_useful = deadline.left_s() > _RELAY_RETRY_S and not self.is_deleted(group_id)
            if relays and is_useful and not self.reaches_leader(group_id):
                return relays[attempts % len(relays)], None
        leadership = await self.hold(group_id, deadline)
        return leadership[0], leadership

    async def _ask_once[Q, R](
        self,
        node_id: int,
        group_id: int,
        operation: PartitionOperation[Q, R],
        request: Q,
        deadline: Deadline,
        *,
        relay: bool = False,
    ) -> R | wire.OperationResponse:
        """Makes one attempt. Returns the operation's own response if it has succeeded on this node,
        and an OperationResponse in all other cases. Raises PeerError."""
        attempt_s = self.allowing_for_writes(_ATTEMPT_S_MAX, _WRITES_PER_ATTEMPT)
        timeout_s = min(deadline.left_s(), attempt_s)
        if node_id == self._cluster.node_id:
            try:
                async with asyncio.timeout(timeout_s):
                    return await self.runner.run(group_id, operation, request)
            except TimeoutError:
                return retry_response(
                    wire.RETRY_REASON_IN_DOUBT, "the leader did not answer in time"
                )
        body = operation.method.encode_request(request)
        call = self._cluster.calls.ask(
            node_id,
            _peer_method(operation.method.path),
            wire.OperationRequest(group_id=group_id, request=body, relay=relay),
            timeout_s=timeout_s,
        )
        return await self.failovers.unless_failed_over(group_id, node_id, call)

    async def _serve_peer[Q, R](
        self, operation: PartitionOperation[Q, R], asked: wire.OperationRequest
    ) -> wire.OperationResponse:
        """Runs an attempt that another node has sent, or relays it to the leader."""
        group_id = asked.group_id
        request = operation.method.decode_request(asked.request)
        if asked.relay and self.reaches_leader(group_id):
            deadline = self.write_deadline(_ATTEMPT_S_MAX)
            node_id, _ = await self.hold(group_id, deadline)
            answer = await self._ask_once(node_id, group_id, operation, request, deadline)
        else:
            answer = await self.runner.run(group_id, operation, request)
        if isinstance(answer, wire.OperationResponse):
            return answer
        return wire.OperationResponse(response=operation.method.encode_response(answer))

    # --- preconditions of operations -------------------------------------------------------------

    async def ensure_cluster_version(self, version: int) -> None:
        """Waits until the catalog has activated `version`, which the partitions then soon do too.
        Raises RequestRefused FEATURE_NOT_ENABLED or NO_LEADER."""
        if self.catalog.counters.machine_version < version:
            await raise_cluster_version(self._cluster, self.catalog, version)

    async def ensure_machine_version(self, local: LocalReplica, version: int) -> None:
        """Waits until a partition that is led here has activated `version`.

        Raises RequestRefused FEATURE_NOT_ENABLED while a node lacks support for it, NO_LEADER
        without a controller, and the errors of `propose`.
        """
        if local.store.machine.machine_version >= version:
            return
        if (topic := self.catalog.topic(local.topic)) is not None and topic.mirror:
            return  # A copy gets its version with its first records, and must be readable before.
        await self.ensure_cluster_version(version)
        if local.store.leader_term and (command := local.store.due_machine_version(version)):
            await propose(local, command)
        if not local.store.leader_term:
            raise NotLeader("leadership was lost meanwhile")

    async def offer_machine_version(self, local: LocalReplica, version: int) -> None:
        """Works like `ensure_machine_version`, but does nothing until the cluster has `version`."""
        if self.catalog.counters.machine_version >= version:
            await self.ensure_machine_version(local, version)

    def refuse_if_full(
        self,
        local: LocalReplica,
        *,
        disk_full: bool,
        reserve_share: float = 0.0,
        frees_space: bool = False,
        is_early: bool = False,
    ) -> None:
        """Raises RequestRefused DISK_FULL if a partition that is led here cannot accept records,
        because this node's disk is full (`disk_full`) or too few replicas have space.

        The partition is exempt while it holds less than `reserve_share` of the disks' remaining
        reserve. That limit falls as the reserve does, so each further backlog takes less of it.
        A batch that `frees_space`, as dead letters and tombstones do, may use a part of it too.

        With a `reserve_share`, it also refuses a partition whose backlog nobody consumes, before
        that fills the disk. `SpaceAccount.backlog_bytes_max` explains `is_early`.
        """
        if reserve_share and self._cluster.space.is_short:
            row = next(self.stopped_backlogs(local, is_early=is_early), None)
            if row is not None:
                raise backlog_refusal(self.catalog, row)
        if not disk_full and self._cluster.takes_records(local.raft):
            return
        reserve_bytes = self._cluster.reserve_bytes(local.raft)
        if frees_space and self._cluster.space.admits_dead_letters(reserve_bytes):
            return
        with suppress(CorruptRow):
            if local.store.local_bytes() < reserve_bytes * reserve_share:
                return
        if disk_full:
            node_id = self.catalog.machine_of(self.node_id)
            raise RequestRefused("DISK_FULL", f"node {node_id} has no disk room")
        raise RequestRefused("DISK_FULL", "too few live replicas of the partition have disk room")

    @property
    def is_short_of_space(self) -> bool:
        return self._cluster.space.is_short

    def stopped_backlogs(self, local: LocalReplica, *, is_early: bool) -> Iterator[Subscription]:
        """Yields the subscriptions whose backlog keeps a partition from accepting records."""
        bytes_max = self._cluster.space.backlog_bytes_max(is_early=is_early)
        return oversized_backlogs(self.catalog, local, bytes_max)

    def may_stop_parked(self, host: LocalReplica, topic_number: int) -> bool:
        """Returns whether a parked instance is so large that `refuse_if_full` has to examine it."""
        space = self._cluster.space
        if not space.is_short or not isinstance(host.store, SharedStore):
            return False
        with suppress(CorruptRow):  # Loading the instance reports the damage.
            _, stored_bytes = host.store.sizes.of(topic_number)
            return stored_bytes > space.backlog_bytes_max(is_early=True)
        return True

    async def repair(self, local: LocalReplica, error: StorageError) -> bool:
        """Repairs or fetches the data that a read has failed on. Returns whether it succeeded."""
        return await repair_replica(self._cluster, local, error)


def require_topic(catalog: TopicCatalog, full: str, topic_id: str | None) -> Topic:
    """Looks up a full name. Raises RequestRefused TOPIC_NOT_FOUND or TOPIC_REPLACED."""
    topic = catalog.topic_by_name(full)
    if topic is None:
        raise RequestRefused("TOPIC_NOT_FOUND", f"there is no topic {full}")
    if topic_id not in (None, topic.topic_id):
        raise RequestRefused("TOPIC_REPLACED", f"topic {full} is {topic.topic_id}, not {topic_id}")
    return topic


def no_partition(topic: Topic, partition: int) -> RequestRefused:
    text = f"topic {topic.name} has partitions 0 to {topic.partitions - 1}, not {partition}"
    return RequestRefused("PARTITION_NOT_FOUND", text)


def growth_unfinished(topic: Topic) -> RequestRefused:
    text = f"partitions are being added to {topic.name}, which waits for a leader"
    return RequestRefused("NO_LEADER", text)


def topic_deleted() -> RequestRefused:
    return RequestRefused("TOPIC_NOT_FOUND", "the topic was deleted meanwhile")


@cache
def _message_types(function: Callable[..., Any]) -> tuple[Any, Any]:
    """Returns the types of a function's last parameter and of its result."""
    *_, request, response = get_type_hints(function).values()
    return request, response


@cache
def _peer_method(path: str) -> PeerMethod[wire.OperationRequest, wire.OperationResponse]:
    return peer_method(path, wire.OperationRequest, wire.OperationResponse)


@lru_cache(maxsize=1024)  # Every batch calls this.
def client_endpoint(advertised: str) -> str:
    """Returns the address to which clients are sent. Without one, they keep using their own."""
    return "" if names_any_host(advertised) else advertised
