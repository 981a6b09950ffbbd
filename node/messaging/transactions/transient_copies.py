"""Includes the messages for transient queues, which exist only in a node's memory, in transactions.

Such a queue has no log, so it cannot be a participant. Its node instead holds the messages as
*prepared* copies, and enqueues or discards them when it learns the outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field

from cluster.tasks import TaskGroup
from node.base.background.keyed_tasks import KeyedTasks
from node.base.background.timing import RETRY_S
from node.base.rpc.call import HOLD_S, Deadline
from node.base.rpc.errors import THROTTLE_RETRY_MS, RequestRefused
from node.messaging.queues.transient.directory import TransientTarget
from node.messaging.queues.transient.prepared import PreparedCopies
from node.messaging.routing.awaited_copies import store_copies
from node.messaging.routing.copies import CopySender
from node.messaging.routing.refusals import RefusedByAllQueues
from node.messaging.routing.router import Route
from node.messaging.routing.submission import RoutedMessage
from node.messaging.transactions.coordinators import Coordinators
from node.partition.coordinator import rows
from node.v1 import transactions_pb2 as own

HELD_BYTES_MAX = 64 << 20
_OVERHEAD_BYTES = 512


@dataclass(slots=True)
class _SentCopies:
    """Describes what this node's steps of one open transaction have sent."""

    size: int = 0
    targets: dict[TransientTarget, None] = field(default_factory=dict)


@dataclass(eq=False, repr=False)
class TransientCopies:
    """Prepares the copies on the nodes of their queues, and reports the outcome to those nodes.

    The commit may pass through another node, and this one may fail, so either end may have to ask
    the coordinator. The methods name a transaction by any command of one of its steps.
    """

    coordinators: Coordinators
    copies: CopySender
    prepared: PreparedCopies
    tasks: TaskGroup

    def __post_init__(self) -> None:
        self._sent: dict[bytes, _SentCopies] = {}  # by `_transaction_name`
        self._watches = KeyedTasks(self.tasks, "transient copies")
        self._held_bytes = 0
        self.tasks.start(self._watch_overdue(), name="overdue copies")

    def check_room(self, messages: Sequence[RoutedMessage]) -> None:
        if messages and self._held_bytes and self._held_bytes + _size(messages) > HELD_BYTES_MAX:
            text = "this node holds too many messages of open transactions for exclusive queues"
            raise RequestRefused("THROTTLED", text, retry_after_ms=THROTTLE_RETRY_MS)

    async def prepare(
        self, step: own.CoordinatorCommand, messages: list[RoutedMessage], deadline: Deadline
    ) -> None:
        """Sends the copies. Raises RequestRefused if a queue has no room, except that, as outside
        a transaction, a bound queue does not fail a message that another queue accepts."""
        if not messages:
            return
        name = _transaction_name(step)
        size = _size(messages)
        sent = self._sent.setdefault(name, _SentCopies())
        sent.size += size
        self._held_bytes += size
        for route in {message.route: None for message in messages}:
            sent.targets.update(dict.fromkeys(route.transient_queues))
        in_memory = list(map(_without_replicated_queues, messages))
        failures = await store_copies(
            self.copies, in_memory, deadline, name, ignores_subscribers=True
        )
        catalog = self.coordinators.router.catalog
        for (route, _, _), refused in zip(messages, failures, strict=True):
            if refused is None:
                continue
            is_replicated = any(map(catalog.topic_by_id, route.topic_ids))
            if not (is_replicated and isinstance(refused, RefusedByAllQueues)):
                raise refused

    def watch(self, step: own.CoordinatorCommand) -> None:
        """Awaits the transaction's end in the background, if its copies are not released yet."""
        if not self._sent:
            return
        name = _transaction_name(step)
        if name in self._sent:
            self._watches.start(name, self._watch, name)

    async def release(self, step: own.CoordinatorCommand, *, is_committed: bool) -> None:
        if self._sent:
            await self._release(_transaction_name(step), is_committed=is_committed)

    async def _release(self, name: bytes, *, is_committed: bool) -> None:
        """Reports the outcome to the queues' nodes. Calls may overlap, and each waits for the
        report, so that its caller's later messages do not overtake these."""
        if (sent := self._sent.get(name)) is None:
            return
        await self.prepared.report(name, sent.targets, is_committed=is_committed)
        if self._sent.get(name) is sent:
            self._held_bytes -= self._sent.pop(name).size

    async def _watch_overdue(self) -> None:
        """Watches the transactions whose copies have waited too long in this node's own queues."""
        while True:
            name = await self.prepared.overdue.get()
            self._watches.start(name, self._watch, name)

    async def _watch(self, name: bytes) -> None:
        ask = own.CoordinatorCommand.FromString(name)
        while name in self._sent or name in self.prepared:
            try:
                reply = await self.coordinators.ask(ask, Deadline(HOLD_S))
            except RequestRefused as refused:
                if refused.error.retriable:
                    await asyncio.sleep(RETRY_S)
                    continue
                reply = own.CoordinatorReply()  # A permanent error counts as an abort.
            is_committed = reply.transaction.state in rows.COMMITS
            await self._release(name, is_committed=is_committed)
            await self.prepared.end(name, is_committed=is_committed)


def _transaction_name(step: own.CoordinatorCommand) -> bytes:
    """Returns the transaction's name, which is the serialized command that asks for its outcome."""
    ask = own.CoordinatorCommand(key=step.key, client=step.client, await_outcome=own.AwaitOutcome())
    return ask.SerializeToString(deterministic=True)


def _without_replicated_queues(message: RoutedMessage) -> RoutedMessage:
    queues = [one for one in message.route.destinations if one.target is not None]
    return RoutedMessage(Route(message.route.exchange, queues), message.data)


def _size(messages: Sequence[RoutedMessage]) -> int:
    return sum(len(message.data) + _OVERHEAD_BYTES for message in messages)
