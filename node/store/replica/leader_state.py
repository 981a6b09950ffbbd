"""Holds what queues, Redis streams and backups remember about a partition on its leader.

This state is neither replicated nor stored. It lasts as long as the replica stays in memory.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from node.partition.commands import Append
from node.store.replica.named_readers import NamedReaders

_POLLED_S = 300.0  # A queue counts as polled for this long after a pull.


@dataclass(frozen=True, slots=True)
class ProposedEntries:
    """The XADD of `writer` in the log entry at `index`."""

    index: int
    writer: int
    append: Append


@dataclass(slots=True)
class RedisStreamState:
    """The state of a partition that Redis clients use as a stream."""

    readers: NamedReaders = field(default_factory=NamedReaders)
    # The oldest XADD in flight outside a transaction.
    adding: ProposedEntries | None = None
    # These are called when `adding` is set. They may only wake tasks.
    adding_listeners: list[Callable[[], None]] = field(default_factory=list)
    # The last term in which this leader has caught up with the renamings of its topic.
    caught_up_term: int = 0


class Granters(list[Callable[[Append], Iterable[int]]]):
    """Lists the functions that lease the records of an append to waiting consumers."""

    __slots__ = ()

    def grants(self, append: Append) -> tuple[int, ...]:
        """Returns the leases to add to the next proposed append; see Append.grants."""
        grants: list[int] = []
        for granter in self:
            grants += granter(append)
        return tuple(grants)


class RecentPulls:
    """Remembers which queues are polled. A pull leaves no session behind once its records are
    settled, so these queues would otherwise appear to have no consumer."""

    __slots__ = ("_pulled_at",)

    def __init__(self) -> None:
        self._pulled_at: dict[str, float] = {}  # loop time, by subscription id

    def add(self, subscription_id: str) -> None:
        if subscription_id not in self._pulled_at:
            self._drop_expired()
        self._pulled_at[subscription_id] = asyncio.get_running_loop().time()

    def is_polled(self, subscription_id: str) -> bool:
        pulled_at = self._pulled_at.get(subscription_id)
        return pulled_at is not None and asyncio.get_running_loop().time() - pulled_at < _POLLED_S

    def _drop_expired(self) -> None:
        self._pulled_at = {key: at for key, at in self._pulled_at.items() if self.is_polled(key)}


class BackupHold:
    """Keeps dead letters out of a partition while a backup captures it. The hold expires unless it
    is renewed, so an interrupted backup cannot block the partition."""

    __slots__ = ("_expires_at",)

    def __init__(self) -> None:
        self._expires_at = 0.0  # loop time

    @property
    def is_active(self) -> bool:
        return self._expires_at > 0 and asyncio.get_running_loop().time() < self._expires_at

    def renew(self, duration_s: float) -> None:
        self._expires_at = asyncio.get_running_loop().time() + duration_s

    def release(self) -> None:
        self._expires_at = 0.0
