"""Assigns the partitions of a stream subscription evenly, and moves as few of them as possible.

An assignment is only advice. Ownership is recorded in each partition's log, and a consumer acquires
an assigned partition once it is free. A new coordinator may therefore know only some consumers:
each keeps what it owns, and the unknown ones lose nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from node.v1.share_pb2 import ShareRequest

# A silent member is removed this long before its timeout. The others learn of it within a second.
EARLY_MS = 1_500


@dataclass(slots=True)
class SharingConsumer:
    timeout_ms: int
    wanted: frozenset[int] = frozenset()  # It accepts only these partitions, or any if empty.
    owned: frozenset[int] = frozenset()
    share: dict[int, None] = field(default_factory=dict)  # the partitions assigned to it
    name: str = ""  # for operators, like `node_id`
    node_id: int = 0

    def takes(self, partition: int) -> bool:
        return not self.wanted or partition in self.wanted


class ConsumerGroup:
    """Holds the members of one subscription and their assignments."""

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self.members: dict[str, SharingConsumer] = {}  # by session id

    def share_of(self, session_id: str) -> list[int]:
        """Returns the assigned partitions in order, or none if the consumer has left."""
        member = self.members.get(session_id)
        return sorted(member.share) if member is not None else []

    def record_heartbeat(self, request: ShareRequest) -> list[int]:
        """Updates a member, and returns its assignment."""
        session_id = request.session_id
        timeout_ms = request.session_timeout_ms
        if request.silent_ms > timeout_ms - EARLY_MS:
            self.remove(session_id)
            return sorted(request.owned)  # It keeps them until its session expires.
        known = self.members.get(session_id)
        member = known or SharingConsumer(timeout_ms)
        former = member.wanted
        member.wanted = frozenset(request.wanted)
        member.timeout_ms = timeout_ms
        member.owned = frozenset(request.owned)
        member.name = request.consumer_name
        member.node_id = request.node_id
        if known is None:
            self._adopt_owned(member)
            self.members[session_id] = member
        if known is None or former != member.wanted:
            self._rebalance()
        return self.share_of(session_id)

    def grow(self, partitions: int) -> None:
        """Assigns the partitions that the topic has gained, if any."""
        if partitions > self._partitions:
            self._partitions = partitions
            self._rebalance()

    def remove(self, *session_ids: str) -> None:
        before = len(self.members)
        for session_id in session_ids:
            self.members.pop(session_id, None)
        if len(self.members) < before:
            self._rebalance()

    def _adopt_owned(self, newcomer: SharingConsumer) -> None:
        """Assigns a new member what it owns, unless another member also claims to own it."""
        for partition in sorted(newcomer.owned):
            holder = next((one for one in self.members.values() if partition in one.share), None)
            if holder is None:
                newcomer.share[partition] = None
            elif partition not in holder.owned:
                newcomer.share[partition] = holder.share.pop(partition)

    def _rebalance(self) -> None:
        """Gives each free partition to the least loaded member, and then evens out the shares."""
        held: dict[int, None] = {}
        for member in self.members.values():
            member.share = {p: None for p in member.share if member.takes(p)}
            held.update(member.share)
        for partition in range(self._partitions):
            if partition not in held:
                takers = [m for m in self.members.values() if m.takes(partition)]
                if takers:
                    least_loaded = min(takers, key=lambda m: len(m.share))
                    least_loaded.share[partition] = None
        members = list(self.members.values())
        receivers = members
        while receivers:
            receiver = min(receivers, key=lambda member: len(member.share))
            if max(len(member.share) for member in members) < len(receiver.share) + 2:
                break
            if not _move_one(receiver, members):
                # Later moves cannot help it, because no receiver overtakes its donor.
                receivers = [member for member in receivers if member is not receiver]


def _move_one(receiver: SharingConsumer, members: Sequence[SharingConsumer]) -> bool:
    """Moves a partition from the most loaded member that has at least two more, if there is one."""
    for donor in reversed(sorted(members, key=lambda member: len(member.share))):
        if len(donor.share) < len(receiver.share) + 2:
            break
        movable = [partition for partition in donor.share if receiver.takes(partition)]
        if movable:
            # A partition that it does not own yet is cheaper to move.
            partition = max(movable, key=lambda p: (p not in donor.owned, p))
            del donor.share[partition]
            receiver.share[partition] = None
            return True
    return False
