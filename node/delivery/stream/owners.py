"""Serves stream subscriptions on partition leaders.

Each leader records the owner of its partition. The leader of partition 0 also computes the
assignment, or, while it has no leader, that of the first partition that has one.

Ownership changes only through a command in the partition's own log, so there is never more than one
owner. The rest is not replicated: a new leader gives every owner a full timeout, and a new
coordinator learns from the consumers what they own.

A partition's `generation` rises with each change of its owner, and the owner's `stream` each time
that the same session takes it again. Both fence outdated requests.

A session calls `share` on the coordinator to learn which partitions it should own. On the leaders
of those it calls `take` to become the owner, `keep` as a heartbeat, and `give_back` to resign.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial

from cachetools import FIFOCache

from cluster.tasks import TaskGroup
from node.base.rpc.errors import RequestRefused, ignoring, refused_of
from node.delivery.liveness.timeouts import ConsumerTimeouts
from node.delivery.stream.failure_leader import view_of
from node.delivery.stream.timeouts import Ownership, OwnerTimeouts, TimedGroup
from node.log.partition_growth.order import GrowthOrder
from node.partition.commands import AssignPartition, PartitionAssigned
from node.store.metadata.objects.group_records import active_group
from node.store.metadata.partition_router import PartitionRouter, propose
from node.store.metadata.read_only import require_writable
from node.store.replica.local import LocalReplica
from node.v1 import consume_pb2 as consume
from node.v1 import share_pb2 as own
from quorumq.v1 import admin_pb2 as admin

logger = logging.getLogger(__name__)

# A subscription of this age has a start position in every partition, or will never get one.
_CREATION_MS = 30_000
_KICKED_MAX = 1_000  # consumers that may not have been notified yet

_GroupKey = tuple[int, int, str]  # the Raft group, its term and the subscription


class PartitionOwners:
    """Serves the calls of stream sessions (session.py), and expires silent owners."""

    def __init__(
        self,
        router: PartitionRouter,
        tasks: TaskGroup,
        order: GrowthOrder,
        timeouts: ConsumerTimeouts,
    ) -> None:
        self._order = order
        self._router = router
        self._tasks = tasks
        self._timeouts = timeouts
        self._owner_timeouts = OwnerTimeouts(router, timeouts, self._start_expiry)
        self._groups: dict[_GroupKey, TimedGroup] = {}
        self._shrinking: dict[_GroupKey, None] = {}  # Members of these have left or timed out.
        self._kicked = FIFOCache[tuple[int, str], str](_KICKED_MAX)  # messages by group and session
        self.share = router.offer("partition.share", self._share, relays=True)
        self.take = router.offer("partition.take", self._take, relays=True)
        self.give_back = router.offer("partition.give_back", self._give_back, relays=True)
        self.keep = router.offer("partition.keep", self._keep, relays=True)
        timeouts.updaters.append(self._follow_changes)

    # --- assignment ------------------------------------------------------------------------------

    async def _share(self, local: LocalReplica, request: own.ShareRequest) -> own.ShareResponse:
        """Records a member's heartbeat, and returns its assignment."""
        topic = self._router.catalog.topic(local.topic)
        if topic is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the topic was deleted")
        require_writable(self._router.catalog, local.topic)
        term = local.store.leader_term
        if request.leader_term != term:
            return own.ShareResponse(leader_term=term)
        if message := self._kicked.get((local.group_id, request.session_id)):
            raise RequestRefused("SESSION_EXPIRED", message)
        key = (local.group_id, term, request.subscription_id)
        if (group := self._groups.get(key)) is None:
            on_departure = partial(self._shrinking.setdefault, key, None)
            group = TimedGroup(topic.partitions, local.partition, self._timeouts, on_departure)
            self._groups[key] = group
        group.grow(topic.partitions)
        if request.is_leaving:
            group.remove(request.session_id)
            return own.ShareResponse(leader_term=term)
        return own.ShareResponse(partitions=group.record_heartbeat(request), leader_term=term)

    # --- ownership -------------------------------------------------------------------------------

    async def _take(
        self, local: LocalReplica, request: own.TakePartitionRequest
    ) -> own.TakePartitionResponse:
        """Makes the session the owner, or returns an empty response if it cannot own the partition
        now. A session that `is_coming_back` only resumes a partition that it still owns."""
        is_new = not request.is_coming_back
        if is_new and await self._awaits_older_partitions(local, request.subscription_id):
            return own.TakePartitionResponse()
        while True:
            positions = local.store.machine.positions
            owner = positions.owners.get(request.subscription_id)
            is_owner = owner is not None and owner.session_id == request.session_id
            if not is_owner and (request.is_coming_back or self._is_taken(local, request)):
                return own.TakePartitionResponse()
            stored = positions.get(request.subscription_id)
            if stored is None and self._is_being_created(local, request.subscription_id):
                return own.TakePartitionResponse()
            command = AssignPartition(
                local.store.stamp(),
                request.subscription_id,
                stored.generation if stored is not None else 0,
                owner.stream if owner is not None else 0,
                request.session_id,
                request.session_timeout_ms,
            )
            if (assigned := await _assign(local, command)) is None:
                continue  # The owner has changed meanwhile.
            failures = view_of(self._router, local, request.subscription_id)
            return own.TakePartitionResponse(
                generation=assigned.generation,
                stream=assigned.stream,
                position=failures.position,  # A cancellation may have moved it since.
                failures=failures,
            )

    def _is_taken(self, local: LocalReplica, request: own.TakePartitionRequest) -> bool:
        """Returns whether an owner, a transaction or a consumer group controls the position."""
        positions = local.store.machine.positions
        subscription_id = request.subscription_id
        if subscription_id in positions.owners or positions.is_staged(subscription_id):
            return True
        catalog = self._router.catalog
        topic = catalog.topic(local.topic)
        row = catalog.subscription_by_id(subscription_id)
        return bool(topic and row and active_group(catalog, topic, row))

    async def _awaits_older_partitions(self, local: LocalReplica, subscription_id: str) -> bool:
        """Returns whether an added partition must wait until the older ones are consumed. A
        position beyond the first record shows that the wait has ended before."""
        machine = local.store.machine
        stored = machine.positions.get(subscription_id)
        if stored is not None and stored.position > machine.live_offset(0):
            return False
        return not await self._order.may_begin(local, subscription_id)

    def _is_being_created(self, local: LocalReplica, subscription_id: str) -> bool:
        """Returns whether the subscription is so new that its creator may still set its start."""
        row = self._router.catalog.subscription_by_id(subscription_id)
        # The catalog may have dated it by clocks that were ahead.
        now_ms = local.store.stamp().wall_time_ms
        return row is None or abs(now_ms - row.created_at_ms) < _CREATION_MS

    async def _give_back(
        self, local: LocalReplica, request: own.GiveBackPartitionRequest
    ) -> own.GiveBackPartitionResponse:
        await _release(local, request.subscription_id, request.generation, request.stream)
        return own.GiveBackPartitionResponse()

    async def _keep(
        self, _local: LocalReplica, request: own.KeepPartitionsRequest
    ) -> own.KeepPartitionsResponse:
        """Records a heartbeat. A deposed leader may know less than the consumer, so only a newer
        generation or stream is reported as a loss."""
        answer = own.KeepPartitionsResponse()
        for kept in request.partitions:
            if (local := self._router.led_here(kept.group_id)) is None:
                continue
            stored = local.store.machine.positions.get(request.subscription_id)
            if stored is None or stored.generation < kept.generation:
                continue
            if stored.generation > kept.generation:
                answer.lost.append(kept.group_id)
                continue
            owner = local.store.machine.positions.owners[request.subscription_id]
            if owner.stream > kept.stream:
                answer.replaced.append(kept.group_id)
                continue
            self._owner_timeouts.record_heartbeat(local, request.subscription_id, request.silent_ms)
            failures = local.store.machine.failures.of(request.subscription_id)
            if failures.version > kept.failures_version:
                answer.changed.append(kept.group_id)
        return answer

    # --- operators -------------------------------------------------------------------------------

    def sessions(self, local: LocalReplica, subscription_id: str) -> Iterator[admin.SessionInfo]:
        """Yields the owner, and on the coordinator all members, which it learns of within seconds.
        A session may appear twice."""
        positions = local.store.machine.positions
        if (owner := positions.owners.get(subscription_id)) is not None:
            yield admin.SessionInfo(
                session_id=owner.session_id,
                partitions=[local.partition],
                silent_ms=self._owner_timeouts.silent_ms(local, subscription_id),
                session_timeout_ms=owner.timeout_ms,
            )
        group = self._groups.get((local.group_id, local.store.leader_term, subscription_id))
        if group is None:
            return
        for session_id, member in group.members.items():
            yield admin.SessionInfo(
                session_id=session_id,
                consumer_name=member.name,
                node_id=member.node_id,
                silent_ms=group.silent_ms(session_id),
                session_timeout_ms=member.timeout_ms,
            )

    async def kick(self, local: LocalReplica, request: consume.KickRequest) -> bool:
        """Returns whether the session is known here. If the request has a message, this revokes the
        partition, and the coordinator sends the message to the consumer."""
        subscription_id = request.subscription_id
        session_id = request.session_id
        group = self._groups.get((local.group_id, local.store.leader_term, subscription_id))
        is_known = group is not None and session_id in group.members
        positions = local.store.machine.positions
        stored = positions.get(subscription_id)
        owner = positions.owners.get(subscription_id)
        owns = stored is not None and owner is not None and owner.session_id == session_id
        if not request.message:
            return is_known or owns
        if group is not None and is_known:
            self._kicked[local.group_id, session_id] = request.message
            group.remove(session_id)
        if stored is None or owner is None or owner.session_id != session_id:
            return is_known
        await _release(local, subscription_id, stored.generation, owner.stream)
        return True

    # --- timeouts --------------------------------------------------------------------------------

    def _follow_changes(self) -> None:
        self._owner_timeouts.follow_changes()
        for key in list(self._shrinking):
            self._groups[key].remove_expired()
            del self._shrinking[key]
            if not self._groups[key].members:
                del self._groups[key]

    def _start_expiry(self, local: LocalReplica, owner: Ownership) -> None:
        expiry = _expire(local, owner.subscription_id, owner.generation, owner.stream)
        self._tasks.start(expiry, name=f"expire-{local.group_id}")


async def _assign(local: LocalReplica, command: AssignPartition) -> PartitionAssigned | None:
    """Returns None if the owner has changed meanwhile. Raises the errors of `propose`."""
    with ignoring("STALE_GENERATION"):
        reply = await propose(local, command)
        assert isinstance(reply, PartitionAssigned), f"{reply!r} to an AssignPartition"
        return reply
    return None


async def _release(local: LocalReplica, subscription_id: str, generation: int, stream: int) -> None:
    """Frees the partition, unless this owner has already lost it."""
    stamp = local.store.stamp()
    await _assign(local, AssignPartition(stamp, subscription_id, generation, stream, "", 0))


async def _expire(local: LocalReplica, subscription_id: str, generation: int, stream: int) -> None:
    try:
        await _release(local, subscription_id, generation, stream)
    except Exception as error:  # `refused_of` logs unexpected errors.
        logger.info("group %d: an owner stays: %s", local.group_id, refused_of(error))
