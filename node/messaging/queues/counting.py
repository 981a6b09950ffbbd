"""Counts the replicated queues of a list, at a small cost for each idle one.

Each leader's node gets the queues that it leads in a few requests. It counts those whose stored
state is current, without loading them or giving them an update. The others are then asked one by
one, like a single queue.

A leader that is merely slow is waited for. A queue without one waits only for an election.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from cluster.api import OF_ONE_GROUP, Cluster, NotLeader, peer_method
from node.base.background.timing import wait_at_most
from node.base.rpc.call import Call, Deadline
from node.base.rpc.fan_out import ask_all
from node.base.work.pace import paced, pause_if_due
from node.base.work.steps import slices
from node.delivery.queue.leader.activity import parked_activity
from node.delivery.queue.leader.registry import DispatcherRegistry
from node.messaging.queues.replicated.queue import ReplicatedQueue, total_counts
from node.messaging.queues.replicated.views import leader_counts, stored_counts
from node.messaging.queues.streams.views import StreamViews, stream_counts
from node.partition.queues.queue import Queue
from node.store.metadata.partition_router import PartitionRouter
from node.store.metadata.read_only import read_only_refusal, stored_id
from node.store.metadata.shared.model import topic_of_instance
from node.store.replica.local import LocalReplica
from node.store.replica.progress import sessionless_consumers_of
from node.store.replica.shared_store import SharedStore
from node.v1.queue_counts_pb2 import IdleCountsRequest, IdleCountsResponse, ListedPartition
from quorumq.v1.queues_pb2 import QueueInfo

_IDLE_COUNTS = peer_method("queue.count_idle", IdleCountsRequest, IdleCountsResponse)
_PARTITIONS_PER_REQUEST = 250
_ELECTION_S = 2.0
_RETRY_S = 0.1

_Answers = Mapping[tuple[int, str], QueueInfo]  # by group id and subscription id


@dataclass(eq=False, repr=False)
class QueueCounter:
    """Sends the requests for a list, and serves those for the partitions that this node leads."""

    cluster: Cluster
    router: PartitionRouter
    dispatchers: DispatcherRegistry
    streams: StreamViews

    def __post_init__(self) -> None:
        self.cluster.calls.serve(_IDLE_COUNTS, self._serve)

    async def describe(
        self, queues: Sequence[ReplicatedQueue], call: Call, deadline: Deadline
    ) -> list[QueueInfo]:
        """Returns each queue's settings, and its counts unless it has no leader, has been deleted,
        or has not answered by the deadline."""
        has_streams = any(queue.is_stream for queue in queues)
        readers = await self.streams.count_all_consumers(deadline) if has_streams else None
        election = Deadline(_ELECTION_S)
        infos: dict[ReplicatedQueue, QueueInfo | None] = {}
        unanswered = queues
        while unanswered and deadline.left_s():
            infos |= await self._describe_idle(unanswered, readers, deadline)
            unanswered = [
                queue
                for queue in unanswered
                if queue not in infos and (election.left_s() or self.has_leaders(queue))
            ]
            if unanswered:
                await asyncio.sleep(min(_RETRY_S, deadline.left_s()))

        async def count_alone(queue: ReplicatedQueue) -> None:
            infos[queue] = await queue.count(call, deadline, renew=False)

        await ask_all([queue for queue, info in infos.items() if info is None], count_alone)
        return [infos.get(queue) or queue.settings() async for queue in paced(queues)]

    def has_leaders(self, queue: ReplicatedQueue) -> bool:
        return all(map(self.router.reaches_leader, self._group_ids(queue)))

    def _group_ids(self, queue: ReplicatedQueue) -> Sequence[int]:
        topic = self.router.catalog.topic_by_id(queue.storage_id)
        return () if topic is None else topic.group_ids

    async def _describe_idle(
        self, queues: Sequence[ReplicatedQueue], readers: Counter[str] | None, deadline: Deadline
    ) -> dict[ReplicatedQueue, QueueInfo | None]:
        """Returns the queues whose leaders have all answered, with None for those not idle."""
        group_ids = {queue: self._group_ids(queue) async for queue in paced(queues)}
        answers = await self._ask_leaders(group_ids, deadline)
        infos = {}
        async for queue in paced(queues):
            keys = [(group_id, queue.subscription_id) for group_id in group_ids[queue]]
            if all(key in answers for key in keys):
                infos[queue] = _described(queue, [answers[key] for key in keys], readers)
        return infos

    async def _ask_leaders(
        self, group_ids: Mapping[ReplicatedQueue, Sequence[int]], deadline: Deadline
    ) -> _Answers:
        by_node = defaultdict[int, list[ListedPartition]](list)
        async for queue in paced(group_ids):
            for group_id in group_ids[queue]:
                if (leadership := self.router.leadership(group_id)) is not None:
                    listed = ListedPartition(
                        group_id=group_id,
                        subscription_id=queue.subscription_id,
                        is_stream=queue.is_stream,
                    )
                    by_node[leadership[0]].append(listed)
        answers = {}

        async def ask(node_id: int) -> None:
            for partitions in slices(by_node[node_id], _PARTITIONS_PER_REQUEST):
                request = IdleCountsRequest(partitions=partitions)
                response = await self.router.ask_node(node_id, _IDLE_COUNTS, request, deadline)
                if not self.router.reaches(node_id):
                    return
                if response is None:  # It has not answered, so each queue is asked alone.
                    not_idle = dict.fromkeys(range(len(partitions)), QueueInfo())
                    response = IdleCountsResponse(counts=not_idle)
                for position, info in response.counts.items():
                    listed = partitions[position]
                    answers[listed.group_id, listed.subscription_id] = info

        await ask_all(sorted(by_node), ask)
        return answers

    # --- on the leader's node --------------------------------------------------------------------

    async def _serve(self, request: IdleCountsRequest) -> IdleCountsResponse:
        host_ids = [self.router.catalog.host_of(one.group_id) for one in request.partitions]
        terms = await self._confirm_terms(list(dict.fromkeys(host_ids)))
        response = IdleCountsResponse()
        for position, listed in enumerate(request.partitions):
            host = self.router.led_here(host_ids[position], loads=False)
            if host is not None and host.store.leader_term == terms.get(host.group_id):
                info = None
                with suppress(*OF_ONE_GROUP):  # The request for this queue alone reports damage.
                    info = self._count(host, listed)
                response.counts[position].CopyFrom(info or QueueInfo())
            await pause_if_due()
        return response

    async def _confirm_terms(self, host_ids: Sequence[int]) -> dict[int, int]:
        """Returns the term of each Raft group that this node still leads. Their stored states then
        include everything that was committed before this call."""
        terms = {}

        async def confirm(host_id: int) -> None:
            if (host := self.router.led_here(host_id, loads=False)) is None:
                return
            term = host.store.leader_term
            with suppress(NotLeader):
                await host.raft.read_index()
                terms[host_id] = term

        await wait_at_most(_ELECTION_S, ask_all(host_ids, confirm, at_once=len(host_ids)))
        return terms

    def _count(self, host: LocalReplica, listed: ListedPartition) -> QueueInfo | None:
        """Returns None unless the partition can be counted without any work of its leader."""
        loaded = self.router.led_here(listed.group_id, loads=False)
        local = loaded or self._parked(host, topic_of_instance(listed.group_id))
        if local is None:
            return None
        catalog = self.router.catalog
        machine = local.store.machine
        if listed.is_stream:
            return None if machine.redrives.has_returned else stream_counts(catalog, local)
        if not machine.has_accounts:
            return None  # Its leader first has to begin the accounts.
        if read_only_refusal(catalog, local.topic) is not None:
            queue = machine.queues.get(stored_id(catalog, local, listed.subscription_id))
            return None if queue is None else stored_counts(local, queue)
        if loaded is not None:
            leader = self.dispatchers.resting_leader(loaded, listed.subscription_id)
            return None if leader is None else leader_counts(loaded, leader)
        queue = machine.queues.get(listed.subscription_id)
        if queue is None or machine.transactions.open:
            return None
        return _parked_counts(local, queue, self.cluster.time.now_ms())

    def _parked(self, host: LocalReplica, number: int) -> LocalReplica | None:
        """Returns a view of an instance that waits on disk, unless it is due to be loaded."""
        shared = host.store
        topic = self.router.catalog.topic(number)
        if topic is None or not topic.is_shared or not isinstance(shared, SharedStore):
            return None
        if not shared.leadership.is_resting(number, self.cluster.time.now_ms()):
            return None
        return LocalReplica(host.group, shared.cache.load(number), host.log, number, 0)


def _described(
    queue: ReplicatedQueue, parts: Sequence[QueueInfo], readers: Counter[str] | None
) -> QueueInfo | None:
    """Returns None unless all partitions are counted. `readers` are the consumers of streams."""
    if not parts or not all(part.HasField("ready_messages") for part in parts):
        return None
    info = queue.settings()
    is_whole = len(parts) == 1 and parts[0].HasField("consumers")
    info.MergeFrom(parts[0] if is_whole else total_counts(parts))
    if queue.is_stream:
        if readers is None:
            return None
        info.consumers = readers[queue.storage_id]
    return info


def _parked_counts(local: LocalReplica, queue: Queue, now_ms: int) -> QueueInfo:
    info = stored_counts(local, queue)
    if queue.delayed_records:  # A retry keeps its due time after that has passed.
        due_rows = (row for row in queue.waiting.values() if 0 < row.due_at_ms <= now_ms)
        due_records = sum(row.bits.bit_count() for row in due_rows)
        info.ready_messages += due_records
        info.delayed_messages -= due_records
    info.consumers = sessionless_consumers_of(local, queue)
    info.activity.CopyFrom(parked_activity(local.store, queue, now_ms))
    return info
