"""Lets the consumers of a queue share a session until a message group appears.

A *message group* is a set of messages that must all go to one consumer. Leaders assign groups to
sessions, so each consumer then needs its own. Most queues never see a group, and a session for each
of a thousand consumers is expensive. Each `ReplicatedSource` has one session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import islice

from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.rpc.errors import RequestRefused
from node.delivery.push.replicated import ReplicatedSource
from node.delivery.push.source import (
    NO_OPTIONS,
    ConsumerOptions,
    Disposition,
    PushReceiver,
    Receipt,
    SourcedMessage,
)
from quorumq.v1.messaging_pb2 import AckRequest

_MOVES_AT_ONCE = 32
_RETRY_S = 0.25


@dataclass(eq=False)
class UngroupedConsumers:
    """Moves the consumers of `shared` to sources of their own, once a leader reports a group.

    That leader gives the shared session nothing more. `open_private` returns a source on which
    `attach` must be called at once.
    """

    shared: ReplicatedSource
    open_private: Callable[[], ReplicatedSource]
    on_groups: Callable[[], None]
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._members: dict[MovableSource, None] = {}  # the consumers that still use `shared`
        self._moving = KeyedTasks(self.tasks, "move consumers")
        self.shared.watch_groups(self._groups_appeared)

    def add(self, member: MovableSource) -> None:
        self._members[member] = None
        self.shared.changed()  # A group may have appeared before it became a member.

    def remove(self, member: MovableSource) -> None:
        self._members.pop(member, None)

    def _groups_appeared(self) -> None:
        self.on_groups()
        if self._members:
            self._moving.start(self, self._move_all)

    async def _move_all(self) -> None:
        while batch := list(islice(self._members, _MOVES_AT_ONCE)):
            moved = await asyncio.gather(*(member.move() for member in batch))
            if not all(moved):
                await asyncio.sleep(_RETRY_S)


class MovableSource:
    """Implements `MessageSource` for one consumer, whose messages may come from two sessions.

    `_current` delivers its messages: first the shared source, and after `move` a private one. The
    private source is `_joining` while the consumer attaches to it. `detach` clears `_receiver`, and
    can happen during any await.
    """

    def __init__(self, consumers: UngroupedConsumers) -> None:
        self._consumers = consumers
        self._current = self._shared = consumers.shared
        self._joining: ReplicatedSource | None = None
        self._receiver: PushReceiver | None = None

    async def attach(
        self, receiver: PushReceiver, *, is_exclusive: bool, options: ConsumerOptions = NO_OPTIONS
    ) -> None:
        self._receiver = receiver
        await self._current.attach(receiver, is_exclusive=is_exclusive)
        if self._receiver is not None:
            self._consumers.add(self)

    async def move(self) -> bool:
        """Moves the consumer to a private source. Returns False if that must be tried again.

        It joins the new source first, because a queue may be deleted with its last consumer.
        """
        if (receiver := self._receiver) is None:
            return True
        private = self._joining = self._consumers.open_private()
        try:
            await private.attach(receiver, is_exclusive=False)
        except RequestRefused as refused:
            if self._receiver is not None and not refused.error.retriable:
                self.detach(receiver)
                receiver.cancelled(refused)
            is_detached = self._receiver is None
            return is_detached
        finally:
            self._joining = None
        if self._receiver is not None:
            self._consumers.remove(self)
            self._shared.detach(receiver)
            self._current = private
            private.wake(receiver)
        return True

    def detach(self, receiver: PushReceiver) -> None:
        self._receiver = None
        self._consumers.remove(self)
        self._current.detach(receiver)
        if self._joining is not None:
            self._joining.detach(receiver)

    def wake(self, receiver: PushReceiver) -> None:
        self._current.wake(receiver)

    async def take(self) -> tuple[SourcedMessage | None, int]:
        return await self._current.take()

    async def count_ready(self) -> int:
        return await self._current.count_ready()

    def has_ready(self) -> bool:
        return self._current.has_ready()

    @property
    def leased(self) -> tuple[str, int]:
        return self._current.leased

    @contextmanager
    def interrupting(self) -> Iterator[None]:
        with self._shared.interrupting(), self._current.interrupting():
            yield

    def is_held_back(self) -> bool:
        return self._current.is_held_back()

    def is_standby(self, receiver: PushReceiver) -> bool:
        return self._current.is_standby(receiver)

    def partition_and_offset(self, receipt: Receipt) -> tuple[int, int]:
        return self._current.partition_and_offset(receipt)

    def settle(
        self,
        receipts: Sequence[Receipt],
        disposition: Disposition,
        *,
        reason: str = "",
        headers: bytes = b"",
        on_lost: Callable[[], None] | None = None,
    ) -> None:
        for source, its_receipts in self._by_source(receipts):
            source.settle(
                its_receipts, disposition, reason=reason, headers=headers, on_lost=on_lost
            )

    @contextmanager
    def enlist(
        self, receipts: Sequence[Receipt], disposition: Disposition
    ) -> Iterator[AckRequest | None]:
        """Lends messages to a transaction, and merges the requests of both sources into one."""
        with ExitStack() as stack:
            requests = []
            for source, its_receipts in self._by_source(receipts):
                request = stack.enter_context(source.enlist(its_receipts, disposition))
                if request is not None:
                    requests.append(request)
            for other in requests[1:]:
                requests[0].settlements.extend(other.settlements)
            yield requests[0] if requests else None

    async def quiesce(self) -> None:
        await self._current.quiesce()

    async def flush(self) -> None:
        for source in dict.fromkeys((self._shared, self._joining, self._current)):
            if source is not None:
                await source.flush()

    def _by_source(
        self, receipts: Sequence[Receipt]
    ) -> list[tuple[ReplicatedSource, Sequence[Receipt]]]:
        """Splits the receipts into those from before and after the move."""
        shared = self._shared
        current = self._current
        if current is shared:
            return [(current, receipts)]
        earlier = [receipt for receipt in receipts if shared.holds(receipt)]
        if not earlier:
            return [(current, receipts)]
        later = [receipt for receipt in receipts if not shared.holds(receipt)]
        return [(shared, earlier), (current, later)] if later else [(shared, earlier)]
