"""Which partitions each consumer of a stream subscription should have: as many as the others, and
as few of them moved as possible.

Nothing here is a promise. Whose a partition is stands in its own log; who is told to have it takes
it when it is free. So it does no harm that whoever has just begun to share out knows only some of
the consumers: each keeps what it has, and those not heard of lose nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

# Consumers ask every second what they should have.
EARLY_MS = 1_500


@dataclass(slots=True)
class SharingConsumer:
    """A consumer. `wanted`: it takes only these, empty = any. `owned`: what it has; `share`: what
    it should have. `name` and the node that serves it are for operators."""

    timeout_ms: int
    silent_ms: int = 0
    wanted: frozenset[int] = frozenset()
    owned: frozenset[int] = frozenset()
    share: dict[int, None] = field(default_factory=dict)
    name: str = ""
    node_id: int = 0

    def takes(self, partition: int) -> bool:
        return not self.wanted or partition in self.wanted


class ConsumerGroup:
    """Of one subscription of a topic with so many partitions."""

    def __init__(self, partitions: int) -> None:
        self._partitions = partitions
        self._members: dict[str, SharingConsumer] = {}  # by session id

    def __len__(self) -> int:
        return len(self._members)

    def members(self) -> Iterator[tuple[str, SharingConsumer]]:
        """By session id."""
        return iter(self._members.items())

    def share_of(self, session_id: str) -> list[int]:
        """Sorted; none for a consumer that left."""
        member = self._members.get(session_id)
        return sorted(member.share) if member is not None else []

    def heard(
        self,
        session_id: str,
        *,
        timeout_ms: int,
        silent_ms: int,
        wanted: Iterable[int],
        owned: Iterable[int],
        name: str = "",
        node_id: int = 0,
    ) -> list[int]:
        """A consumer tells where it is. What it should have."""
        if silent_ms > timeout_ms - EARLY_MS:
            self.left(session_id)
            return sorted(owned)  # until its session is over
        known = self._members.get(session_id)
        member = known or SharingConsumer(timeout_ms)
        former, member.wanted = member.wanted, frozenset(wanted)
        member.timeout_ms, member.silent_ms, member.owned = timeout_ms, silent_ms, frozenset(owned)
        member.name, member.node_id = name, node_id
        if known is None:
            self._take_over(member)
            self._members[session_id] = member
        if known is None or former != member.wanted:
            self._share_out()
        return self.share_of(session_id)

    def grow(self, partitions: int) -> None:
        """Shares out the partitions that the topic has gained, if any."""
        if partitions > self._partitions:
            self._partitions = partitions
            self._share_out()

    def left(self, session_id: str) -> None:
        if self._members.pop(session_id, None) is not None:
            self._share_out()

    def pass_time(self, elapsed_ms: int) -> None:
        """Consumers that are silent have their partitions promised to others, who then wait for the
        moment when the sessions are over."""
        lost = []
        for session_id, member in self._members.items():
            member.silent_ms += elapsed_ms
            if member.silent_ms > member.timeout_ms - EARLY_MS:
                lost.append(session_id)
        for session_id in lost:
            del self._members[session_id]
        if lost:
            self._share_out()

    def _take_over(self, newcomer: SharingConsumer) -> None:
        """What it has stays its own, unless somebody else says to have it."""
        for partition in sorted(newcomer.owned):
            holder = self._holder(partition)
            if holder is None or partition not in holder.owned:
                if holder is not None:
                    del holder.share[partition]
                newcomer.share[partition] = None

    def _holder(self, partition: int) -> SharingConsumer | None:
        return next((m for m in self._members.values() if partition in m.share), None)

    def _share_out(self) -> None:
        held: dict[int, None] = {}
        for member in self._members.values():
            member.share = {p: None for p in member.share if member.takes(p)}
            held.update(member.share)
        for partition in range(self._partitions):
            if partition not in held:
                takers = [m for m in self._members.values() if m.takes(partition)]
                if takers:
                    min(takers, key=lambda m: len(m.share)).share[partition] = None
        poor_ones = members = list(self._members.values())
        while poor_ones:
            poor = min(poor_ones, key=lambda member: len(member.share))
            if max(len(member.share) for member in members) < len(poor.share) + 2:
                break
            if not _feed(poor, members):
                # Nor will there be anything for it later: nobody gets more than who gives it.
                poor_ones = [member for member in poor_ones if member is not poor]


def _feed(poor: SharingConsumer, members: Sequence[SharingConsumer]) -> bool:
    """Give it a partition of one who should have at least two more, rather of who should have most.
    Whether there was one."""
    for rich in reversed(sorted(members, key=lambda member: len(member.share))):
        if len(rich.share) < len(poor.share) + 2:
            break
        movable = [partition for partition in rich.share if poor.takes(partition)]
        if movable:
            # Rather one that it has not got yet.
            partition = max(movable, key=lambda p: (p not in rich.owned, p))
            del rich.share[partition]
            poor.share[partition] = None
            return True
    return False
