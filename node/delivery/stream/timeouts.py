"""Times out silent stream consumers, both as owners of partitions and as members of a group.

A partition's leader times its *owner*, the consumer that reads it (`OwnerTimeouts`). The
subscription's coordinator times the *members* among whom it divides the partitions (`TimedGroup`).

The heartbeats between nodes renew a timeout by its key (liveness/). The key is a hash of all that
the consumer's node and the leader must agree on, such as the assignment. After a change on either
side the keys differ, so the heartbeat is not confirmed, and the session asks the leader.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

from node.delivery.liveness.timeouts import ConsumerTimeout, ConsumerTimeouts, timeout_key
from node.delivery.stream.assignor import EARLY_MS, ConsumerGroup
from node.store.metadata.partition_router import PartitionRouter
from node.store.replica.local import LocalReplica
from node.v1.share_pb2 import ShareRequest

_EXPIRY_RETRY_MS = 1_000


def owner_key(
    subscription_id: str, partition: int, generation: int, stream: int, failures_version: int
) -> int:
    """Without failures, the key is the one that nodes of release 0.9.0 compute."""
    failures = [failures_version] if failures_version else []
    return timeout_key("owner", subscription_id, partition, generation, stream, *failures)


def member_key(
    request: ShareRequest, assigned: Iterable[int], *, coordinator: int, partitions: int
) -> int:
    member = request.subscription_id, request.session_id, coordinator, request.leader_term
    owned = sorted(request.owned)
    return timeout_key("member", *member, partitions, len(owned), *owned, *assigned)


class Ownership(NamedTuple):
    """Identifies an owner under one leader. A change of any field starts a new, full timeout."""

    subscription_id: str
    generation: int
    stream: int
    failures_version: int
    leader_term: int


class OwnerTimeouts:
    """Has a timeout for each owner of a partition that is led here. It calls `on_expiry`
    repeatedly until an owner that has timed out is gone."""

    def __init__(
        self,
        router: PartitionRouter,
        node: ConsumerTimeouts,
        on_expiry: Callable[[LocalReplica, Ownership], None],
    ) -> None:
        self._router = router
        self._node = node
        self._on_expiry = on_expiry
        # The Raft groups whose owners or leader may have changed. The replicas add to it.
        self._due = router.attention.owners_due
        self._running: dict[int, dict[Ownership, ConsumerTimeout]] = {}  # by Raft group
        router.watch_read_only(lambda: self._due.update(router.attention.supervised))

    def record_heartbeat(self, local: LocalReplica, subscription_id: str, silent_ms: int) -> None:
        if (timeout := self._find(local, subscription_id)) is not None:
            timeout.hear(self._node.now_ms - silent_ms)

    def silent_ms(self, local: LocalReplica, subscription_id: str) -> int:
        timeout = self._find(local, subscription_id)
        return 0 if timeout is None else self._node.now_ms - timeout.heard_at_ms

    def _find(self, local: LocalReplica, subscription_id: str) -> ConsumerTimeout | None:
        return self._running.get(local.group_id, {}).get(_ownership(local, subscription_id))

    def follow_changes(self) -> None:
        """Starts and cancels timeouts in the partitions whose owners or leaders may have
        changed."""
        while self._due:
            group_id, _ = self._due.popitem()
            self._update_partition(group_id)

    def _update_partition(self, group_id: int) -> None:
        """Keeps the timeouts of unchanged owners, starts those of new ones and cancels the rest."""
        former = self._running.pop(group_id, {})
        for local in self._router.led_among([group_id]):  # empty unless this node leads it
            for subscription_id, owner in local.store.machine.positions.owners.items():
                ownership = _ownership(local, subscription_id)
                timeout = former.pop(ownership, None)
                timeout = timeout or self._start(local, ownership, owner.timeout_ms)
                self._running.setdefault(group_id, {})[ownership] = timeout
        for timeout in former.values():
            self._node.cancel(timeout)

    def _start(
        self, local: LocalReplica, ownership: Ownership, timeout_ms: int, silent_ms: int = 0
    ) -> ConsumerTimeout:
        subscription_id, generation, stream, failures_version, _ = ownership
        key = owner_key(subscription_id, local.partition, generation, stream, failures_version)
        expire = partial(self._expire, local.group_id, ownership, timeout_ms)
        return self._node.start(key, timeout_ms, expire, silent_ms=silent_ms)

    def _expire(self, group_id: int, ownership: Ownership, timeout_ms: int) -> None:
        """Reports a timeout, after checking that the ownership still exists under this leader."""
        self._due[group_id] = None
        self.follow_changes()
        running = self._running.get(group_id, {})
        if ownership in running:
            (local,) = self._router.led_among([group_id])
            # The new timeout is almost over, so that a failed expiry is soon tried again.
            silent_ms = timeout_ms - _EXPIRY_RETRY_MS
            running[ownership] = self._start(local, ownership, timeout_ms, silent_ms)
            self._on_expiry(local, ownership)


def _ownership(local: LocalReplica, subscription_id: str) -> Ownership:
    positions = local.store.machine.positions
    position = positions.get(subscription_id)
    assert position is not None, f"{subscription_id} has an owner and no position"
    stream = positions.owners[subscription_id].stream
    version = local.store.machine.failures.of(subscription_id).version
    return Ownership(subscription_id, position.generation, stream, version, local.store.leader_term)


class TimedGroup(ConsumerGroup):
    """Reassigns the partitions of silent members shortly before their sessions expire, so that the
    next owners are already waiting.

    A timeout only calls `on_departure`, after which the coordinator must call `remove_expired`. The
    members of a lost node thus leave in one rebalance.
    """

    def __init__(
        self,
        partitions: int,
        coordinator: int,
        node: ConsumerTimeouts,
        on_departure: Callable[[], None],
    ) -> None:
        super().__init__(partitions)
        self._coordinator = coordinator
        self._node = node
        self._on_departure = on_departure
        self._running: dict[str, ConsumerTimeout] = {}  # by session id

    def record_heartbeat(self, request: ShareRequest) -> list[int]:
        assigned = super().record_heartbeat(request)
        self._cancel(request.session_id)
        if request.session_id in self.members:
            self._running[request.session_id] = self._node.start(
                member_key(
                    request, assigned, coordinator=self._coordinator, partitions=self._partitions
                ),
                request.session_timeout_ms - EARLY_MS,
                self._on_departure,
                silent_ms=request.silent_ms,
            )
        return assigned

    def silent_ms(self, session_id: str) -> int:
        return self._node.now_ms - self._running[session_id].heard_at_ms

    def remove(self, *session_ids: str) -> None:
        for session_id in session_ids:
            self._cancel(session_id)
        super().remove(*session_ids)
        self._on_departure()

    def remove_expired(self) -> None:
        running = self._running.items()
        expired = [
            session_id
            for session_id, timeout in running
            if self.silent_ms(session_id) > timeout.timeout_ms
        ]
        if expired:
            self.remove(*expired)

    def _cancel(self, session_id: str) -> None:
        if (timeout := self._running.pop(session_id, None)) is not None:
            self._node.cancel(timeout)

    def _rebalance(self) -> None:
        super()._rebalance()
        for timeout in self._running.values():
            timeout.require_contact(True)  # Each member must ask for its new assignment.
