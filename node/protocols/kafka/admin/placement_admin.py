"""Serves AlterPartitionReassignments, ListPartitionReassignments and ElectLeaders.

A *move* takes a partition's replicas from its `present` nodes to its `desired` ones. Unlike in
Kafka, all partitions of a topic have one replication factor. A partition's first replica is the
preferred leader.

`outcome` calls a function, and returns its success or refusal as the fields of a response row.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from kafka.protocol import admin as wire

from node.api.topics.topology import REPLICATION_FACTOR_MAX, PartitionMove, PartitionReplicas, Topic
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_each
from node.base.work.pace import pause_if_due
from node.protocols.kafka.errors import KafkaCode, KafkaRefused
from node.protocols.kafka.routes import KafkaCall, KafkaModule, KafkaRoute
from node.protocols.kafka.topic_lookup import (
    cluster_failure,
    find_topics,
    limit_admin_time,
    outcome,
    visible_topics,
)
from node.v1 import definitions_pb2 as own
from quorumq.v1 import admin_pb2 as pb

# The election types of ElectLeaders.
_PREFERRED = 0
_UNCLEAN = 1
_MovingTopic = wire.ListPartitionReassignmentsResponse.OngoingTopicReassignment
_Reassigned = wire.AlterPartitionReassignmentsResponse.ReassignableTopicResponse
_Elected = wire.ElectLeadersResponse.ReplicaElectionResult
# This has the nodes that are wanted for each partition. None cancels its move.
_Targets = Mapping[int, list[int] | None]
_Fields = dict[str, Any]  # the error code and message for one partition


class PlacementRequests(KafkaModule):
    """Moves replicas and leaderships between nodes."""

    def routes(self) -> Iterable[KafkaRoute]:
        yield KafkaRoute(wire.AlterPartitionReassignmentsRequest, 0, 1, self._alter_reassignments)
        yield KafkaRoute(wire.ListPartitionReassignmentsRequest, 0, 0, self._list_reassignments)
        yield KafkaRoute(wire.ElectLeadersRequest, 0, 2, self._elect_leaders)

    async def _alter_reassignments(self, call: KafkaCall, request: Any) -> Any:
        response = wire.AlterPartitionReassignmentsResponse
        may_resize = call.version == 0 or request.allow_replication_factor_change
        limit_admin_time(call, request.timeout_ms)
        asked: dict[str, dict[int, list[int] | None]] = {}
        for topic in request.topics:
            targets = ((one.partition_index, one.replicas) for one in topic.partitions)
            asked.setdefault(topic.name, {}).update(targets)
            await pause_if_due()
        try:
            await self._definitions.require_cluster_admin("ReassignReplicas", call.context)
            await self._topology.await_current(call.context)
            topics = await find_topics(self._topology, call, asked)
        except RequestRefused as refused:
            return response(**cluster_failure(call, refused))
        rows = []
        for name, topic in topics.items():
            results = await self._reassign(call, topic, asked[name], may_resize=may_resize)
            partitions = await call.rows(
                _Reassigned.ReassignablePartitionResponse(partition_index=index, **fields)
                for index, fields in zip(asked[name], results, strict=True)
            )
            rows.append(_Reassigned(name=name, partitions=partitions))
        return response(
            allow_replication_factor_change=may_resize, error_message=None, responses=rows
        )

    async def _reassign(
        self, call: KafkaCall, found: Topic | RequestRefused, targets: _Targets, *, may_resize: bool
    ) -> list[_Fields]:
        """Returns the result for each partition. A new factor succeeds or fails for all of them."""
        if isinstance(found, RequestRefused):
            return [await outcome(call, _refuse, found)] * len(targets)
        topic = found
        moves = self._topology.moves(found)
        # A move is cancelled by assigning the replicas that the partition had before.
        former = {index: list(move.present) for index, move in moves.items() if _is_undoable(move)}
        # None remains where there is no move to cancel, which `_move` refuses.
        wanted = {i: former.get(i) if nodes is None else nodes for i, nodes in targets.items()}
        factor = _common_count(topic, wanted)
        if may_resize and factor and factor != topic.replication_factor:
            result = await outcome(call, self._change_factor, call, topic, wanted, factor)
            return [result] * len(targets)

        async def move(index: int) -> _Fields:
            return await outcome(call, self._move, call, topic, index, wanted[index])

        return await ask_each(list(wanted), move)

    async def _change_factor(
        self, call: KafkaCall, topic: Topic, wanted: _Targets, factor: int
    ) -> None:
        # Rounding up could keep a replica on the node that the caller wants to empty.
        if factor % 2 == 0:
            raise even_refusal(factor, "assign an odd number")
        await self._assign(call, topic, wanted, factor)

    async def _move(
        self, call: KafkaCall, topic: Topic, index: int, nodes: list[int] | None
    ) -> None:
        _check_partition(topic, index)
        if nodes is None:
            text = f"partition {index} of {topic.name} is not being moved, or has just arrived"
            raise KafkaRefused(KafkaCode.NO_REASSIGNMENT_IN_PROGRESS, text)
        if nodes and len(nodes) != topic.replication_factor:
            text = (
                f"partition {index} would have {len(nodes)} replicas, but the replication factor of"
                f" {topic.name} is {topic.replication_factor}. To change it, allow that and assign"
                " the same odd number of replicas to all partitions in one request"
            )
            raise KafkaRefused(KafkaCode.INVALID_REPLICATION_FACTOR, text)
        await self._assign(call, topic, {index: nodes}, topic.replication_factor)

    async def _assign(self, call: KafkaCall, topic: Topic, wanted: _Targets, factor: int) -> None:
        request = own.ReassignReplicasRequest(
            topic=topic.name, topic_id=topic.topic_id, replication_factor=factor
        )
        for index, nodes in wanted.items():
            request.assignments.add(partition=index, node_ids=nodes)
        await self._definitions.reassign_replicas(request, call.context)

    async def _list_reassignments(self, call: KafkaCall, request: Any) -> Any:
        topics = await visible_topics(self._topology, call)
        asked = {topic.name: topic.partition_indexes for topic in request.topics or ()}
        rows = []
        for name, topic in topics.items():
            if request.topics is not None and name not in asked:
                continue
            wanted = set(asked.get(name, ()))
            await pause_if_due()
            partitions = [
                _MovingTopic.OngoingPartitionReassignment(
                    partition_index=index,
                    replicas=list(dict.fromkeys(desired + present)),
                    adding_replicas=[node_id for node_id in desired if node_id not in present],
                    removing_replicas=[node_id for node_id in present if node_id not in desired],
                )
                for index, (present, desired) in self._topology.moves(topic).items()
                if request.topics is None or index in wanted
            ]
            if partitions:
                rows.append(_MovingTopic(name=name, partitions=partitions))
        return wire.ListPartitionReassignmentsResponse(error_message=None, topics=rows)

    async def _elect_leaders(self, call: KafkaCall, request: Any) -> Any:
        limit_admin_time(call, request.timeout_ms)
        kind = request.election_type if call.version else _PREFERRED
        asked = await call.merged((t.topic, t.partitions) for t in request.topic_partitions or ())
        topics: Mapping[str, Topic | RequestRefused]
        try:
            await self._definitions.require_cluster_admin("TransferLeader", call.context)
            if request.topic_partitions is None:
                topics = await visible_topics(self._topology, call)
            else:
                topics = await find_topics(self._topology, call, asked)
        except RequestRefused as refused:
            # Version 0 has no error code for the whole request.
            failure = cluster_failure(call, refused)
            rows = [
                await _election_result(call, name, dict.fromkeys(asked[name], failure))
                for name in asked
            ]
            code = failure["error_code"]
            return wire.ElectLeadersResponse(error_code=code, replica_election_results=rows)
        rows = []
        for name, topic in topics.items():
            results = await self._elect_all(call, kind, topic, asked.get(name))
            rows.append(await _election_result(call, name, results))
        return wire.ElectLeadersResponse(replica_election_results=rows)

    async def _elect_all(
        self, call: KafkaCall, kind: int, found: Topic | RequestRefused, asked: Iterable[int] | None
    ) -> dict[int, _Fields]:
        """Elects the leaders of the partitions in `asked`, or else of all that need it."""
        if isinstance(found, RequestRefused):
            return dict.fromkeys(asked or (), await outcome(call, _refuse, found))
        topic = found
        partitions = self._topology.partition_replicas(found)
        if asked is None:
            asked = (
                index
                for index, partition in enumerate(partitions)
                if _needs_election(kind, partition)
            )

        async def elect(index: int) -> tuple[int, _Fields]:
            return index, await outcome(call, self._elect, call, kind, topic, partitions, index)

        return dict(await ask_each(list(asked), elect))

    async def _elect(
        self,
        call: KafkaCall,
        kind: int,
        topic: Topic,
        partitions: list[PartitionReplicas],
        index: int,
    ) -> None:
        if kind not in (_PREFERRED, _UNCLEAN):
            raise KafkaRefused(KafkaCode.INVALID_REQUEST, f"there is no election type {kind}")
        _check_partition(topic, index)
        partition = partitions[index]
        if not _needs_election(kind, partition):
            raise KafkaRefused(
                KafkaCode.ELECTION_NOT_NEEDED, f"node {partition.leader} is the leader"
            )
        if kind == _UNCLEAN:
            text = "only a majority elects a leader: start the nodes that are down, or use recovery"
            raise KafkaRefused(KafkaCode.ELIGIBLE_LEADERS_NOT_AVAILABLE, text)
        unavailable = KafkaCode.PREFERRED_LEADER_NOT_AVAILABLE
        if not partition.leader:
            raise KafkaRefused(unavailable, "there is no majority")
        preferred = partition.replicas[0]
        if preferred not in partition.live_voters:
            raise KafkaRefused(unavailable, f"node {preferred} is not in sync")
        request = pb.TransferLeaderRequest(topic=topic.name, partition=index, to_node_id=preferred)
        try:
            await self._api.admin.transfer_leader(request, call.context)
        except RequestRefused as refused:
            if refused.reason not in ("OPERATION_CONFLICT", "BAD_REQUEST", "NODE_NOT_FOUND"):
                raise
            raise KafkaRefused(unavailable, refused.error.message) from None


async def _refuse(refused: RequestRefused) -> None:
    """Lets `outcome` translate an earlier refusal."""
    raise refused


def _check_partition(topic: Topic, index: int) -> None:
    if not 0 <= index < topic.partitions:
        text = f"topic {topic.name} has no partition {index}"
        raise KafkaRefused(KafkaCode.UNKNOWN_TOPIC_OR_PARTITION, text)


def _is_undoable(move: PartitionMove) -> bool:
    """Returns False in the last step of a move, when the old leader votes beside all the new
    replicas. The replicas from before the move are then no longer known."""
    has_arrived = all(node_id in move.present for node_id in move.desired)
    return not has_arrived or len(move.present) != len(move.desired) + 1


def _common_count(topic: Topic, wanted: _Targets) -> int:
    """Returns the number of replicas that every partition of the topic is to have, or 0."""
    counts = {len(nodes or ()) for nodes in wanted.values()}
    is_complete = len(wanted) == topic.partitions and sorted(wanted) == list(range(len(wanted)))
    return min(counts) if is_complete and len(counts) == 1 else 0


def _needs_election(kind: int, partition: PartitionReplicas) -> bool:
    return not partition.leader or (kind != _UNCLEAN and partition.leader != partition.replicas[0])


async def _election_result(call: KafkaCall, name: str, results: Mapping[int, _Fields]) -> Any:
    rows = await call.rows(
        _Elected.PartitionResult(partition_id=i, **fields) for i, fields in results.items()
    )
    return _Elected(topic=name, partition_result=rows)


def odd_factor(asked: int, active_nodes: int) -> int:
    """Rounds an even factor up. Raises KafkaRefused if the cluster is too small for that.

    Raft needs a majority, so an even number of replicas survives no more failures than the odd
    number below it.
    """
    if asked % 2 or asked > REPLICATION_FACTOR_MAX:
        return asked
    if asked >= active_nodes:
        advice = f"rounding up to {asked + 1} needs as many active nodes, not {active_nodes}"
        raise even_refusal(asked, f"{advice}. Ask for an odd number or the default, or add nodes")
    return asked + 1


def even_refusal(asked: int, advice: str) -> KafkaRefused:
    why = f"a partition needs a majority of its replicas, so {asked} survive no more failures"
    return KafkaRefused(KafkaCode.INVALID_REPLICATION_FACTOR, f"{why} than {asked - 1}; {advice}")
