"""Acquires and releases the partitions of one stream consumer as its assignment changes.

Delivery stops for a partition that is assigned to another consumer. The partition is released when
the consumer has committed all that it received, or when its grace period ends. The next owner
starts at the committed position, so an orderly handover repeats no record.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from enum import Enum, auto

from cluster.tasks import TaskGroup
from node.base.background.timing import RETRY_S, retry
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import RequestRefused
from node.base.rpc.fan_out import ask_all
from node.delivery.liveness.heartbeats import HEARTBEAT_S
from node.delivery.stream.commits import StreamCommits
from node.delivery.stream.feed import OwnedPartition, StreamFeed
from node.delivery.stream.known_failures import KnownFailures
from node.delivery.stream.member import CLOSE_TIMEOUT_S, StreamMember
from node.delivery.stream.retries import StreamRetries
from node.store.metadata.topics.subscription_settings import revoke_timeout_ms
from node.v1 import share_pb2 as own
from quorumq.v1 import messaging_pb2 as pb

_RECLAIM_TIMEOUT_S = 2.0  # Most elections take less.
_ACQUISITIONS_PER_RETRY = 32  # More missing partitions lengthen the pause between attempts.


class _State(Enum):
    """The state of a held partition. From any state, it can cease to be held."""

    # The consumer has reconnected, and may still own the partition from its previous connection.
    # It becomes DELIVERING if the leader confirms that.
    RECLAIMING = auto()
    # The consumer owns it and receives its records. A newly acquired partition starts here.
    DELIVERING = auto()
    # It was DELIVERING and is no longer assigned. The consumer can still commit.
    REVOKING = auto()


class HeldPartitions:
    """The partitions that a consumer holds. Those that it is known to own are also in `feed`."""

    def __init__(
        self, member: StreamMember, feed: StreamFeed, retries: StreamRetries, tasks: TaskGroup
    ) -> None:
        self.assigned: tuple[int, ...] = ()
        self._member = member
        self._feed = feed
        self._retries = retries
        self._tasks = tasks
        self._states: dict[int, _State] = {}  # by partition
        # What the consumer reports to have received on its previous connection, by partition.
        self._previous = {last.partition: last for last in member.opened.last_offsets}
        self._reclaim_task: asyncio.Task[None] | None = None
        self._may_acquire = asyncio.Event()  # An assigned partition may be missing.
        self._acquisitions_done = asyncio.Event()  # No acquisition is in flight.
        self._acquisitions_done.set()

    def owned(self) -> Iterable[OwnedPartition]:
        return self._feed.owned.values()

    def reclaiming(self) -> list[int]:
        return [
            partition for partition, state in self._states.items() if state is _State.RECLAIMING
        ]

    def claimed(self) -> list[int]:
        """Returns the owned partitions, and those that the consumer believes it still owns."""
        unconfirmed = [partition for partition in self.reclaiming() if partition in self._previous]
        return [*self._feed.owned, *unconfirmed]

    def assign(self, partitions: Iterable[int]) -> None:
        """Begins to acquire these partitions, and to revoke all others."""
        self.assigned = tuple(partitions)
        self._apply_assignment()

    def _apply_assignment(self) -> None:
        self._member.invalidate_heartbeat_keys()
        self._may_acquire.set()
        for partition, owned in self._feed.owned.items():
            if partition not in self.assigned and self._states[partition] is _State.DELIVERING:
                self._states[partition] = _State.REVOKING
                self._tasks.start(self._revoke(owned), name=f"revoke {partition}")

    # --- acquiring -------------------------------------------------------------------------------

    async def acquire_assigned(self) -> None:
        """Acquires each assigned partition as soon as it is free, until cancelled."""
        while True:
            missing = [partition for partition in self.assigned if partition not in self._states]
            if missing:
                self._acquisitions_done.clear()
                await ask_all(missing, self._acquire, comes_last=self._member.lacks_leader)
                self._acquisitions_done.set()
                await asyncio.sleep(RETRY_S * max(1, len(missing) // _ACQUISITIONS_PER_RETRY))
            else:
                self._may_acquire.clear()
                await self._may_acquire.wait()

    async def _acquire(self, partition: int) -> None:
        try:
            owned = await self._request_ownership(partition, HEARTBEAT_S)
        except RequestRefused as refused:
            self._member.report_error(partition, refused)
            return
        self._member.report_recovery(partition)
        if owned is None:
            return
        if partition in self.assigned:
            self._start_delivery(owned)
        else:  # It was reassigned meanwhile.
            await self._release(owned)

    async def _request_ownership(self, partition: int, timeout_s: float) -> OwnedPartition | None:
        """Returns None if the consumer cannot own the partition yet. Raises RequestRefused."""
        member = self._member
        group_id = member.topic.group_ids[partition]
        request = own.TakePartitionRequest(
            subscription_id=member.consumer.subscription_id,
            session_id=member.consumer.session_id,
            session_timeout_ms=member.consumer.session_timeout_ms,
            is_coming_back=self._states.get(partition) is _State.RECLAIMING,
        )
        answer = await member.router.ask(group_id, member.owners.take, request, Deadline(timeout_s))
        if not answer.generation:
            return None
        owned = OwnedPartition(
            partition,
            group_id,
            answer.generation,
            answer.stream,
            next_offset=answer.position,
            failures=KnownFailures(answer.failures),
            position=answer.position,
        )
        previous = self._previous.get(partition)
        if previous is not None and previous.generation == answer.generation:
            owned.arrived_offset = previous.next_offset
        return owned

    def _start_delivery(self, owned: OwnedPartition) -> None:
        self._states[owned.partition] = _State.DELIVERING
        assigned = pb.Assigned(
            partition=owned.partition,
            generation=owned.generation,
            position=owned.next_offset,
            accepts_failures=True,
        )
        self._member.stream.send(assigned=assigned)
        self._feed.add(owned)
        if owned.failures.letters:
            self._retries.refresh(owned)
        self._member.invalidate_heartbeat_keys()

    # --- reclaiming after a reconnection ---------------------------------------------------------

    async def reclaim(self) -> None:
        """Asks the leader of each partition whether the session still owns it.

        The coordinator may not know, if it failed together with the consumer's previous node. A
        consumer that lists its previous partitions waits only briefly for those without a leader.
        """
        partitions = self._member.opened.partitions or range(self._member.topic.partitions)
        self._states = dict.fromkeys(partitions, _State.RECLAIMING)
        await self._try_reclaim_all(_RECLAIM_TIMEOUT_S if self._previous else HOLD_S)
        if self.reclaiming():
            self._reclaim_task = self._tasks.start(self._keep_reclaiming(), name="reclaim")

    async def _keep_reclaiming(self) -> None:
        while self.reclaiming():
            errors = await self._try_reclaim_all(HOLD_S)
            for partition, refused in errors.items():
                self._member.report_error(partition, refused)
            await asyncio.sleep(RETRY_S)

    async def _try_reclaim_all(self, timeout_s: float) -> dict[int, RequestRefused]:
        """Returns the error of each partition that remains RECLAIMING, in their original order."""
        partitions = self.reclaiming()
        errors: dict[int, RequestRefused] = {}

        async def attempt(partition: int) -> None:
            try:
                await self._reclaim_one(partition, timeout_s)
            except RequestRefused as refused:
                errors[partition] = refused

        await ask_all(partitions, attempt, comes_last=self._member.lacks_leader)
        return {partition: errors[partition] for partition in partitions if partition in errors}

    async def _reclaim_one(self, partition: int, timeout_s: float) -> None:
        owned = await self._request_ownership(partition, timeout_s)
        del self._states[partition]
        self._member.report_recovery(partition)
        if owned is not None:
            if partition not in self.assigned:
                self.assigned += (partition,)
            self._start_delivery(owned)
        elif partition in self._previous:  # Its ownership has expired.
            self._send_revoked(partition, self._previous[partition].generation)
        self._may_acquire.set()

    # --- revoking and releasing ------------------------------------------------------------------

    def drop_lost(self, owned: OwnedPartition) -> None:
        """Drops a partition whose leader no longer regards the consumer as its owner."""
        if self._feed.owns(owned):
            # The consumer may have been kicked, so the coordinator must assign it again.
            self.assigned = tuple(one for one in self.assigned if one != owned.partition)
            self._drop(owned)

    def stop_acquiring(self) -> None:
        if self._reclaim_task is not None:
            self._reclaim_task.cancel()
        self.assigned = ()

    async def release_all(self, commits: StreamCommits, commit_deadline: Deadline) -> None:
        """Releases each partition as soon as its commits are stored or have failed. The caller
        must first call `stop_acquiring`."""
        await self._acquisitions_done.wait()  # An acquisition in flight may still succeed.

        async def release(partition: int) -> None:
            await commits.finish(partition, commit_deadline)
            owned = self._feed.owned.get(partition)
            is_reclaiming = self._states.get(partition) is _State.RECLAIMING
            if is_reclaiming and not self._member.lacks_leader(partition):
                owned = await self._request_ownership(partition, CLOSE_TIMEOUT_S)
            if owned is not None:
                await self._release(owned)

        await ask_all(self.claimed(), release, comes_last=self._member.lacks_leader)

    async def _revoke(self, owned: OwnedPartition) -> None:
        grace_ms = revoke_timeout_ms(self._member.subscription.settings)
        self._feed.end(owned)
        revoking = pb.Revoking(
            partition=owned.partition, generation=owned.generation, grace_ms=grace_ms
        )
        self._member.stream.send(revoking=revoking)
        await self._wait_for_commits(owned, grace_ms / 1000)
        await self._release(owned)
        if self._feed.owns(owned):
            self._drop(owned)

    async def _wait_for_commits(self, owned: OwnedPartition, grace_s: float) -> None:
        """Returns when all delivered records are committed, or the grace period ends. The period
        starts again while the partition has no leader to accept a commit."""
        committed = self._tasks.start(self._feed.all_committed(owned), name="finish")
        await asyncio.wait([committed], timeout=grace_s)
        while not committed.done():
            if not self._member.lacks_leader(owned.partition):
                committed.cancel()
            # A grace period of 0 would keep the node busy.
            await asyncio.wait([committed], timeout=max(grace_s, RETRY_S))

    async def _release(self, owned: OwnedPartition) -> None:
        """Ends the ownership on the leader. If no leader answers, the session timeout ends it."""
        member = self._member
        request = own.GiveBackPartitionRequest(
            subscription_id=member.consumer.subscription_id,
            generation=owned.generation,
            stream=owned.stream,
        )

        async def attempt() -> None:
            deadline = Deadline(CLOSE_TIMEOUT_S)
            await member.router.ask(owned.group_id, member.owners.give_back, request, deadline)

        with suppress(RequestRefused):
            await retry(attempt, Deadline(HOLD_S), on=RequestRefused)

    def _drop(self, owned: OwnedPartition) -> None:
        del self._states[owned.partition]
        self._previous.pop(owned.partition, None)
        self._feed.remove(owned)
        self._send_revoked(owned.partition, owned.generation)
        self._apply_assignment()  # It may have been assigned to this consumer again.

    def _send_revoked(self, partition: int, generation: int) -> None:
        self._member.stream.send(revoked=pb.Revoked(partition=partition, generation=generation))
