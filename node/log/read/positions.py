"""Serves Commit and GetPositions. Each partition stores its own stream positions."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from node.base.rpc.call import Call, Deadline
from node.base.rpc.errors import RequestRefused, bad_request, of_reply
from node.base.rpc.fan_out import ask_all
from node.log.read.offsets import check_number
from node.partition import commands as c
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.group_refusals import refuse_active_group
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.read_only import stored_id
from node.store.metadata.topics.model import Subscription, SubscriptionKind, Topic
from node.store.replica.local import LocalReplica
from quorumq.v1 import messaging_pb2 as pb

POSITIONS_MAX = 10_000


class PositionService:
    """Forwards requests to the leaders of their partitions. An invalid request raises
    RequestRefused, while the failure of one partition is reported in its result."""

    def __init__(self, *, router: PartitionRouter, access: CatalogAccess) -> None:
        self._router = router
        self._access = access
        # These serve one partition, and identify the subscription only by its id.
        self._commit = router.offer(
            "partition.commit_positions",
            _commit_here,
            changes=True,
            relays=True,
        )
        self._get = router.offer(
            "partition.get_position",
            partial(_get_here, router.catalog),
            relays=True,
        )

    async def commit(self, request: pb.CommitRequest, call: Call) -> pb.CommitResponse:
        deadline = Deadline.of(call)
        topic, subscription = await self.check_commit(request, deadline)

        async def commit(position: pb.CommitPosition) -> pb.CommitResult:
            group_id = self._router.group_id(topic, position.partition)
            forwarded = pb.CommitRequest(
                subscription_id=subscription.subscription_id, positions=[position]
            )
            answer = await self._router.ask(group_id, self._commit, forwarded, deadline)
            return answer.results[0]

        answers = await ask_all(
            request.positions,
            commit,
            comes_last=lambda position: self._router.lacks_leader(topic, position.partition),
        )
        return pb.CommitResponse(
            results=[
                pb.CommitResult(partition=position.partition, error=answer.error)
                if isinstance(answer, RequestRefused)
                else answer
                for position, answer in zip(request.positions, answers, strict=True)
            ]
        )

    async def check_commit(
        self, request: pb.CommitRequest, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Validates a commit, and returns what it names."""
        if not 1 <= len(request.positions) <= POSITIONS_MAX:
            text = f"{len(request.positions)} given, 1 to {POSITIONS_MAX} are allowed"
            raise bad_request("positions", text)
        for number, position in enumerate(request.positions):
            _check_position(f"positions[{number}]", position)
        _check_unique("positions", (position.partition for position in request.positions))
        highest = max(position.partition for position in request.positions)
        topic, subscription = await self._resolve(request, highest, deadline)
        # A session's commit names its generation, and a group cannot start while it has one.
        if not all(position.HasField("generation") for position in request.positions):
            await refuse_active_group(self._access, topic, subscription)
        return topic, subscription

    async def get_positions(
        self, request: pb.GetPositionsRequest, call: Call
    ) -> pb.GetPositionsResponse:
        """Returns the positions in partition order."""
        deadline = Deadline.of(call)
        _check_unique("partitions", request.partitions)
        highest = max(request.partitions, default=0)
        topic, subscription = await self._resolve(request, highest, deadline)
        forwarded = pb.GetPositionsRequest(subscription_id=subscription.subscription_id)

        async def get(partition: int) -> pb.PartitionPosition:
            group_id = self._router.group_id(topic, partition)
            return await self._router.ask(group_id, self._get, forwarded, deadline)

        partitions = sorted(request.partitions) or range(topic.partitions)
        answers = await ask_all(
            partitions, get, comes_last=partial(self._router.lacks_leader, topic)
        )
        return pb.GetPositionsResponse(
            positions=[
                pb.PartitionPosition(partition=partition, error=answer.error)
                if isinstance(answer, RequestRefused)
                else answer
                for partition, answer in zip(partitions, answers, strict=True)
            ]
        )

    async def _resolve(
        self, request: pb.CommitRequest | pb.GetPositionsRequest, highest: int, deadline: Deadline
    ) -> tuple[Topic, Subscription]:
        """Returns the topic, as of its `highest` named partition, and the stream subscription."""
        topic_id = request.topic_id if request.HasField("topic_id") else None
        topic = await self._router.topic(request.topic, topic_id, deadline)
        name = request.subscription
        wanted = request.subscription_id if request.HasField("subscription_id") else None
        found = await self._access.known_subscription(topic, name, wanted, deadline)
        if found.kind is not SubscriptionKind.STREAM:
            text = f"{name} is of kind QUEUE: only a STREAM has positions"
            raise bad_request("subscription", text)
        return await self._router.with_partition(topic, highest, deadline), found


def commit_of(subscription_id: str, position: pb.CommitPosition) -> c.PositionCommit:
    generation = position.generation if position.HasField("generation") else None
    return c.PositionCommit(subscription_id, position.position, generation, position.metadata)


async def _commit_here(local: LocalReplica, request: pb.CommitRequest) -> pb.CommitResponse:
    """Stores the positions. This is idempotent, because the last position wins."""
    commits = tuple(commit_of(request.subscription_id, one) for one in request.positions)
    done_below = local.store.machine.done_below(request.subscription_id)
    if any(commit.position < done_below for commit in commits):
        local.moves_back()
    reply = await propose(local, c.CommitPositions(local.store.stamp(), commits))
    assert isinstance(reply, c.PositionsCommitted), f"{reply}"
    return pb.CommitResponse(
        results=[
            pb.CommitResult(partition=local.partition, position=result.position)
            if isinstance(result, c.PositionCommitted)
            else pb.CommitResult(partition=local.partition, error=of_reply(result).error)
            for result in reply.results
        ]
    )


async def _get_here(
    catalog: TopicCatalog, local: LocalReplica, request: pb.GetPositionsRequest
) -> pb.PartitionPosition:
    await local.group.read_index()
    machine = local.store.machine
    answer = pb.PartitionPosition(partition=local.partition, end_offset=machine.stable_offset)
    known = machine.positions.get(stored_id(catalog, local, request.subscription_id))
    if known is not None:
        answer.position = known.position
        answer.generation = known.generation
        answer.metadata = known.metadata
    return answer


def _check_position(field: str, position: pb.CommitPosition) -> None:
    check_number(f"{field}.position", position.position)
    check_number(f"{field}.generation", position.generation)
    size = len(position.metadata.encode())
    if size > c.POSITION_METADATA_BYTES_MAX:
        text = f"has {size} bytes, {c.POSITION_METADATA_BYTES_MAX} are allowed"
        raise bad_request(f"{field}.metadata", text)


def _check_unique(field: str, partitions: Iterable[int]) -> None:
    seen: set[int] = set()
    for number, partition in enumerate(partitions):
        if partition in seen:
            raise bad_request(f"{field}[{number}]", f"partition {partition} is named twice")
        seen.add(partition)
