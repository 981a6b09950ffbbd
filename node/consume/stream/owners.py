"""What leaders do for stream subscriptions: each says who has its partition, and the leader of
partition 0 which partitions each consumer should have. While partition 0 has no leader, the first
partition that has one takes that role.

Nobody has a partition but by a command in its own log (house §4.8). All else here is soft: a new
leader gives every owner one full timeout, and a new leader of partition 0 is told by the consumers
what they have.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

from cluster import features
from cluster.tasks import TaskGroup
from node.consume.passing_time import passing_ms
from node.consume.stream.assignor import ConsumerGroup
from node.growth.order import GrowthOrder
from node.metadata.objects.group_records import active_group
from node.metadata.partition_router import PartitionRouter, propose
from node.partition.commands import AssignPartition, PartitionAssigned
from node.replica.local import LocalReplica
from node.rpc.errors import RequestRefused, refused_of
from node.v1 import consume_pb2 as consume
from node.v1 import share_pb2 as own
from quorumq.v1 import admin_pb2 as admin

logger = logging.getLogger(__name__)

_TICK_S = 0.5
_EXPIRY_RETRY_MS = 1_000
# A subscription that was created so long ago has begun in every partition, or will not.
_BEGINS_MS = 30_000
_KICKED_MAX = 1_000  # consumers that were perhaps not told yet


class PartitionOwners:
    """One per node. The operations are asked by consumers' sessions (session.py)."""

    def __init__(self, router: PartitionRouter, tasks: TaskGroup, order: GrowthOrder) -> None:
        self._order = order
        self._router = router
        self._tasks = tasks
        self._silent_ms: dict[tuple[object, ...], int] = {}
        self._members: dict[tuple[int, int, str], ConsumerGroup] = {}  # group, term, subscription
        self._kicked: dict[tuple[int, str], str] = {}  # what a session of a group is to be told
        self.share = router.offer(
            "partition.share", own.ShareRequest, own.ShareResponse, self._share, relays=True
        )
        self.take = router.offer(
            "partition.take",
            own.TakePartitionRequest,
            own.TakePartitionResponse,
            self._take,
            relays=True,
        )
        self.give_back = router.offer(
            "partition.give_back",
            own.GiveBackPartitionRequest,
            own.GiveBackPartitionResponse,
            self._give_back,
            relays=True,
        )
        self.keep = router.offer(
            "partition.keep",
            own.KeepPartitionsRequest,
            own.KeepPartitionsResponse,
            self._keep,
            relays=True,
        )
        tasks.start(self._watch(), name="partition-owners")

    # --- who should have what --------------------------------------------------------------------

    async def _share(self, local: LocalReplica, request: own.ShareRequest) -> own.ShareResponse:
        topic = self._router.catalog.topic(local.topic)
        if topic is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the topic was deleted")
        term = local.store.leader_term
        if request.leader_term != term:
            return own.ShareResponse(leader_term=term)
        self._refuse_kicked(local, request.session_id)
        key = (local.group_id, term, request.subscription_id)
        members = self._members.setdefault(key, ConsumerGroup(topic.partitions))
        members.grow(topic.partitions)
        if request.is_leaving:
            members.left(request.session_id)
            return own.ShareResponse(leader_term=term)
        share = members.heard(
            request.session_id,
            timeout_ms=request.session_timeout_ms,
            silent_ms=request.silent_ms,
            wanted=request.wanted,
            owned=request.owned,
            name=request.consumer_name,
            node_id=request.node_id,
        )
        return own.ShareResponse(partitions=share, leader_term=term)

    # --- who has it ------------------------------------------------------------------------------

    async def _take(
        self, local: LocalReplica, request: own.TakePartitionRequest
    ) -> own.TakePartitionResponse:
        if not request.is_coming_back:
            await self._router.ensure_machine_version(local, features.STREAM_OWNERS)
            if await self._awaits_older_partitions(local, request.subscription_id):
                return own.TakePartitionResponse()
        while True:
            positions = local.store.machine.positions
            owner = positions.owners.get(request.subscription_id)
            is_its_own = owner is not None and owner.session_id == request.session_id
            if not is_its_own and (owner is not None or request.is_coming_back):
                return own.TakePartitionResponse()
            if not is_its_own and self._has_group(local, request.subscription_id):
                return own.TakePartitionResponse()
            known = positions.get(request.subscription_id)
            if known is None and self._may_begin(local, request.subscription_id):
                return own.TakePartitionResponse()
            assigned = await self._assign(
                local,
                request.subscription_id,
                generation=known.generation if known is not None else 0,
                stream=owner.stream if owner is not None else 0,
                session_id=request.session_id,
                timeout_ms=request.session_timeout_ms,
            )
            if assigned is None:
                continue  # somebody was faster
            # It may have been silent for long before.
            self._silent_ms[_key(local, request.subscription_id, assigned.generation)] = 0
            return own.TakePartitionResponse(
                generation=assigned.generation, stream=assigned.stream, position=assigned.position
            )

    def _has_group(self, local: LocalReplica, subscription_id: str) -> bool:
        """Returns whether a consumer group has taken the subscription since the session opened."""
        catalog = self._router.catalog
        topic, row = catalog.topic(local.topic), catalog.subscription_by_id(subscription_id)
        return bool(topic and row and active_group(catalog, topic, row))

    async def _awaits_older_partitions(self, local: LocalReplica, subscription_id: str) -> bool:
        """A position beyond the first record shows that the wait has ended before."""
        machine = local.store.machine
        known = machine.positions.get(subscription_id)
        if known is not None and known.position > machine.live_offset(0):
            return False
        return not await self._order.may_begin(local, subscription_id)

    def _may_begin(self, local: LocalReplica, subscription_id: str) -> bool:
        """Whether the subscription is being created: whoever does so says where it begins here."""
        row = self._router.catalog.subscription_by_id(subscription_id)
        return row is None or local.store.stamp().wall_time_ms < row.created_at_ms + _BEGINS_MS

    async def _give_back(
        self, local: LocalReplica, request: own.GiveBackPartitionRequest
    ) -> own.GiveBackPartitionResponse:
        """If it was lost before, nothing is left to do."""
        await self._assign(
            local,
            request.subscription_id,
            generation=request.generation,
            stream=request.stream,
        )
        return own.GiveBackPartitionResponse()

    async def _keep(
        self, _local: LocalReplica, request: own.KeepPartitionsRequest
    ) -> own.KeepPartitionsResponse:
        """A leader that was replaced and has not heard of it may know less than the consumer: only
        what is newer counts."""
        answer = own.KeepPartitionsResponse()
        for kept in request.partitions:
            local = self._router.led_here(kept.group_id)
            known = None
            if local is not None:
                known = local.store.machine.positions.get(request.subscription_id)
            if local is None or known is None or known.generation < kept.generation:
                continue
            if known.generation > kept.generation:
                answer.lost.append(kept.group_id)
                continue
            owner = local.store.machine.positions.owners[request.subscription_id]
            if owner.stream > kept.stream:
                answer.replaced.append(kept.group_id)
            else:
                key = _key(local, request.subscription_id, kept.generation)
                self._silent_ms[key] = request.silent_ms
        return answer

    async def _assign(
        self,
        local: LocalReplica,
        subscription_id: str,
        *,
        generation: int,
        stream: int,
        session_id: str = "",
        timeout_ms: int = 0,
    ) -> PartitionAssigned | None:
        """None if somebody was faster. Raises as `propose`."""
        command = AssignPartition(
            local.store.stamp(), subscription_id, generation, stream, session_id, timeout_ms
        )
        try:
            reply = await propose(local, command)
        except RequestRefused as refused:
            if refused.reason != "STALE_GENERATION":
                raise
            return None
        assert isinstance(reply, PartitionAssigned), f"{reply!r} to an AssignPartition"
        return reply

    # --- operators -------------------------------------------------------------------------------

    def sessions(self, local: LocalReplica, subscription_id: str) -> Iterator[admin.SessionInfo]:
        """Who has the partition; and for partition 0 all consumers, which it hears of within
        seconds. A session may come twice."""
        positions = local.store.machine.positions
        if (owner := positions.owners.get(subscription_id)) is not None:
            known = positions.get(subscription_id)
            assert known is not None, f"{subscription_id} has an owner and no position"
            yield admin.SessionInfo(
                session_id=owner.session_id,
                partitions=[local.partition],
                silent_ms=self._silent_ms.get(_key(local, subscription_id, known.generation), 0),
                session_timeout_ms=owner.timeout_ms,
            )
        members = self._members.get((local.group_id, local.store.leader_term, subscription_id))
        for session_id, member in members.members() if members is not None else ():
            yield admin.SessionInfo(
                session_id=session_id,
                consumer_name=member.name,
                node_id=member.node_id,
                silent_ms=member.silent_ms,
                session_timeout_ms=member.timeout_ms,
            )

    async def kick(self, local: LocalReplica, request: consume.KickRequest) -> bool:
        """Take the partition from the session; partition 0 tells its consumer. Without a message
        nothing is done. Whether it was known here."""
        subscription_id, session_id = request.subscription_id, request.session_id
        members = self._members.get((local.group_id, local.store.leader_term, subscription_id))
        is_known = members is not None and any(name == session_id for name, _ in members.members())
        positions = local.store.machine.positions
        known, owner = positions.get(subscription_id), positions.owners.get(subscription_id)
        owns = known is not None and owner is not None and owner.session_id == session_id
        if not request.message:
            return is_known or owns
        if members is not None and is_known:
            self._kicked[local.group_id, session_id] = request.message
            if len(self._kicked) > _KICKED_MAX:
                del self._kicked[next(iter(self._kicked))]
            members.left(session_id)
        if known is None or owner is None or owner.session_id != session_id:
            return is_known
        await self._assign(local, subscription_id, generation=known.generation, stream=owner.stream)
        return True

    def _refuse_kicked(self, local: LocalReplica, session_id: str) -> None:
        if message := self._kicked.get((local.group_id, session_id)):
            raise RequestRefused("SESSION_EXPIRED", message)

    # --- silence ---------------------------------------------------------------------------------

    async def _watch(self) -> None:
        async for elapsed_ms in passing_ms(_TICK_S):
            self._expire_owners(elapsed_ms)
            self._forget_members(elapsed_ms)

    def _expire_owners(self, elapsed_ms: int) -> None:
        silent: dict[tuple[object, ...], int] = {}
        for local in self._router.consumed():
            positions = local.store.machine.positions
            for subscription_id, owner in positions.owners.items():
                known = positions.get(subscription_id)
                assert known is not None, f"{subscription_id} has an owner and no position"
                key = _key(local, subscription_id, known.generation)
                silent[key] = self._silent_ms.get(key, 0) + elapsed_ms
                if silent[key] > owner.timeout_ms:
                    silent[key] -= _EXPIRY_RETRY_MS  # if it comes to nothing
                    lost = own.GiveBackPartitionRequest(
                        subscription_id=subscription_id,
                        generation=known.generation,
                        stream=owner.stream,
                    )
                    self._tasks.start(self._expire(local, lost), name=f"expire-{local.group_id}")
        self._silent_ms = silent

    async def _expire(self, local: LocalReplica, lost: own.GiveBackPartitionRequest) -> None:
        try:
            await self._give_back(local, lost)
        except Exception as error:  # a bug is logged by refused_of
            logger.info("group %d: an owner stays: %s", local.group_id, refused_of(error))

    def _forget_members(self, elapsed_ms: int) -> None:
        for key, members in list(self._members.items()):
            group_id, term, _ = key
            local = self._router.led_here(group_id)
            if local is None or local.store.leader_term != term:
                del self._members[key]
                continue
            members.pass_time(elapsed_ms)
            if not len(members):
                del self._members[key]


def _key(local: LocalReplica, subscription_id: str, generation: int) -> tuple[object, ...]:
    """Of an owner's silence: a new leader, or a new owner, begins at 0."""
    return local.group_id, local.store.leader_term, subscription_id, generation
