"""Declares and deletes exchanges and bindings, and waits until every node routes by them.

Each change defines `make`, which derives its catalog command from the current catalog, or returns
None if nothing is left to do. It is called again for every retry.

The *barrier* (barrier.py) does the waiting. A node that has its lease may route by its own catalog.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain, islice

from cluster.controller.commands import CatalogCommand
from cluster.tasks import TaskGroup, TaskGroupClosing
from node.base.background.timing import SLOW_RETRY_S, retry
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.replicated.directory import NamedQueue, QueueDirectory
from node.messaging.queues.replicated.views import BrokerCall
from node.messaging.queues.transient.directory import TransientDirectory
from node.messaging.routing.arguments import check_match_mode
from node.messaging.routing.barrier import TopologyBarrier
from node.messaging.routing.default_exchange import default_exchange_refusal
from node.messaging.routing.hashing import check_weight
from node.messaging.routing.sns import changes
from node.messaging.routing.sns.changes import Rebinding
from node.store.metadata.catalog_access import CatalogAccess
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.protection import Protection, subscription_protection
from node.store.metadata.protection_checks import refusal_by
from node.store.metadata.routing import commands as r
from node.store.metadata.routing.model import (
    DEFAULT_EXCHANGE,
    RESERVED_PREFIX,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)

# Every node applies a command in one turn of its event loop.
_DROPPED_AT_ONCE_MAX = 500


class _NoChange(Exception):
    """Ends the retries of a catalog command that has become unnecessary."""


class RoutingTopology:
    """Writes nothing for a change that is already in effect. Methods raise RequestRefused."""

    def __init__(
        self,
        access: CatalogAccess,
        queues: QueueDirectory,
        transient: TransientDirectory,
        barrier: TopologyBarrier,
        tasks: TaskGroup,
    ) -> None:
        self._catalog = access.catalog
        self._access = access
        self._queues = queues
        self._transient = transient
        self._barrier = barrier
        self._tasks = tasks

    async def refresh(self, deadline: Deadline) -> bool:
        """Catches up with the controller. Returns False if it does not answer soon."""
        return await self._access.fresh(deadline)

    async def exchange(self, namespace: str, name: str, deadline: Deadline) -> StoredExchange:
        await self.find(namespace, name, deadline)
        return self._existing(namespace, name)

    async def find(self, namespace: str, name: str, deadline: Deadline) -> StoredExchange | None:
        if not (self._barrier.is_current() and self._catalog.exchange(namespace, name)):
            await self._access.current(deadline)
        return self._catalog.exchange(namespace, name)

    async def declare(self, wanted: StoredExchange, deadline: Deadline) -> bool:
        """Returns whether the exchange is new."""
        if wanted.name == DEFAULT_EXCHANGE:
            raise default_exchange_refusal()

        def make() -> r.PutExchange | None:
            current = self._catalog.exchange(wanted.namespace, wanted.name)
            if current is not None:
                refuse_other_settings(wanted, current)
                if current.declared_again(wanted) == current:
                    return None
            _refuse_reserved(wanted.name)
            return r.PutExchange(exchange=wanted)

        # The barrier covers every deletion of an exchange, except an automatic one.
        if not wanted.is_auto_delete and self._barrier.is_current():
            with suppress(RequestRefused):  # Only the current catalog may refuse it.
                if make() is None:
                    await self._barrier.spread()
                    return False
        return await self._change(make, deadline) > 0

    async def set_arguments(self, seen: StoredExchange, text: str, deadline: Deadline) -> bool:
        """Changes the recorded arguments. Returns False if they are no longer those of `seen`."""
        is_set = False

        def make() -> r.SetExchangeArguments | None:
            nonlocal is_set
            row = self._catalog.exchanges.get(seen.number)
            is_set = row is not None and row.arguments_json in (seen.arguments_json, text)
            if row is None or not is_set or row.arguments_json == text:
                return None
            return r.SetExchangeArguments(
                number=row.number, replaced_json=row.arguments_json, arguments_json=text
            )

        await self._change(make, deadline)
        return is_set

    async def delete(
        self, namespace: str, name: str, deadline: Deadline, *, if_unused: bool
    ) -> bool:
        """Returns whether there was such an exchange."""
        if name == DEFAULT_EXCHANGE:
            raise default_exchange_refusal()
        _refuse_reserved(name)
        catalog = self._catalog

        def bindings() -> Iterable[int]:
            inward = catalog.bindings_to_exchange(namespace, name)
            return chain(inward, catalog.bindings_from(namespace, name))

        def make() -> r.DropExchange | None:
            if (row := catalog.exchange(namespace, name)) is None:
                return None
            if if_unused and catalog.bindings_from(namespace, name):
                text = f"exchange '{name}' in namespace '{namespace}' is in use"
                raise RequestRefused("OPERATION_CONFLICT", text, violations=[("if_unused", text)])
            return r.DropExchange(number=row.number, if_unused=if_unused)

        original = catalog.exchange(namespace, name)
        if if_unused or original is None or not _bindings_to_drop(bindings()):
            return await self._change(make, deadline) > 0

        def exists() -> bool:
            """A new exchange of the same name does not count."""
            row = catalog.exchange(namespace, name)
            return row is not None and row.number == original.number

        async def finish() -> None:
            await self._change(lambda: make() if exists() else None, Deadline(HOLD_S))

        await self._delete_in_parts(exists, bindings, finish, deadline)
        return True

    async def delete_queue(
        self, queue: NamedQueue, delete: Callable[[Call], Awaitable[None]], call: Call
    ) -> None:
        """Calls `delete`, which takes the queue's bindings with it, once few of them are left."""
        catalog = self._catalog

        def bindings() -> Iterable[int]:
            return (row.number for row in catalog.bindings_dropped_with(queue.key))

        def protected_by() -> Protection | None:
            row = catalog.subscription_by_id(queue.subscription_id)
            return subscription_protection(catalog, row) if row else None

        def is_deletable() -> bool:
            return bool(catalog.subscription_by_id(queue.subscription_id)) and not protected_by()

        if not _bindings_to_drop(bindings()):
            return await delete(call)
        finish = partial(delete, BrokerCall())
        await self._delete_in_parts(is_deletable, bindings, finish, Deadline.of(call))
        if protection := protected_by():  # It was set after the deletion had begun.
            raise refusal_by(protection)

    async def _delete_in_parts(
        self,
        exists: Callable[[], bool],
        bindings: Callable[[], Iterable[int]],
        finish: Callable[[], Awaitable[None]],
        deadline: Deadline,
    ) -> None:
        """Drops many bindings in several commands, and then calls `finish`. It continues without
        its caller, so that no exchange or queue is left with only some of its bindings."""

        def make() -> r.DropBindings | None:
            numbers = _bindings_to_drop(bindings()) if exists() else ()
            return r.DropBindings(numbers=numbers) if numbers else None

        async def delete() -> None:
            if exists():
                while make() is not None:
                    await self._change(make, Deadline(HOLD_S))
                await finish()

        with suppress(TaskGroupClosing):
            deleting = retry(delete, on=RequestRefused, pause_s=SLOW_RETRY_S)
            task = self._tasks.start(deleting, name="delete in parts")
            await asyncio.wait([task], timeout=deadline.left_s())
            if task.done() and not task.cancelled():
                return task.result()
        raise RequestRefused("OUTCOME_UNKNOWN", "the deletion has begun, but is not complete")

    async def bind(
        self, bindings: Sequence[StoredBinding], deadline: Deadline, check: Callable[[], None]
    ) -> int:
        """Returns the number of new bindings. `check` sees the catalog that each attempt uses.

        An SNS subscription replaces one that differs only in its attributes.
        """
        stated = {row.identity for row in bindings}
        implied_count = 0  # of the bindings to dead-letter queues that subscriptions bring along

        def make() -> r.AddBindings | None:
            nonlocal implied_count
            check()
            dropped, added = changes.to_bind(self._catalog, bindings)
            implied_count = sum(row.identity not in stated for row in added)
            return self._rebinding(dropped, added)

        return max(0, await self._change(make, deadline) - implied_count)

    async def rebind(self, plan: Callable[[], Rebinding], deadline: Deadline) -> None:
        """Replaces bindings of SNS subscriptions in one step. Each attempt calls `plan`."""
        await self._change(lambda: self._rebinding(*plan()), deadline)

    async def unbind(
        self, bindings: Sequence[StoredBinding], deadline: Deadline, check: Callable[[], None]
    ) -> int:
        """Returns how many of the bindings existed. `check` is called as in `bind`."""
        stated = {row.identity for row in bindings}
        count = 0

        def make() -> r.AddBindings | r.DropBindings | None:
            nonlocal count
            check()
            dropped, added = changes.to_unbind(self._catalog, bindings)
            count = sum(row.identity in stated for row in dropped)
            if added:
                return self._rebinding(dropped, added)
            numbers = tuple(row.number for row in dropped)
            return r.DropBindings(numbers=numbers) if numbers else None

        changed = await self._change(make, deadline)
        return count if changed else 0

    def is_exclusive(self, key: str) -> bool:
        return self._transient.get(key) is not None

    async def _change(self, make: Callable[[], CatalogCommand | None], deadline: Deadline) -> int:
        """Applies the command that `make` returns, if any, and waits until all nodes route by it.
        Returns the number of changed rows."""

        def required() -> CatalogCommand:
            if (command := make()) is None:
                raise _NoChange
            return command

        try:
            count = (await self._access.command(required, r.TopologyChanged, deadline)).count
        except _NoChange:
            count = 0
        # Wait even without a change: another caller may have made it, and still be waiting.
        await self._barrier.spread()
        return count

    def _rebinding(
        self, dropped: Sequence[StoredBinding], added: Sequence[StoredBinding]
    ) -> r.AddBindings | None:
        rows = tuple(map(self._checked_binding, added))
        unnumbered = (row for row in rows if not (row.subscription_id or row.outlives_queue))
        keys = (row.queue_key for row in unnumbered if row.queue_key)
        objects = tuple(self._catalog.objects[QUEUE_KIND, key].number for key in keys)
        replaced = tuple(row.number for row in dropped)
        command = r.AddBindings(bindings=rows, queue_objects=objects, replaced=replaced)
        return command if rows or replaced else None

    def _checked_binding(self, row: StoredBinding) -> StoredBinding:
        """Validates a binding, and adds the subscription id of a replicated destination queue."""
        source = self._existing(row.namespace, row.source)
        check_binding(source.kind, row)
        changes.check_source(source, row)
        if row.outlives_queue:
            return row  # Its queue need not exist.
        if not row.queue_key:
            self._existing(row.namespace, row.destination)
        elif (queue := self._queues.get(row.queue_key)) is not None:
            return replace(row, subscription_id=queue.subscription_id)
        elif not self._has_exclusive_object(row.queue_key):
            text = f"no queue '{row.destination}' in namespace '{row.namespace}'"
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return row

    def _has_exclusive_object(self, key: str) -> bool:
        target = self._transient.get(key)
        return target is not None and self._transient.is_recorded(target)

    def _existing(self, namespace: str, name: str) -> StoredExchange:
        if (row := self._catalog.exchange(namespace, name)) is None:
            raise no_exchange(namespace, name)
        return row


def check_binding(kind: ExchangeKind, row: StoredBinding) -> None:
    """Raises RequestRefused unless the binding suits an exchange of this kind."""
    if kind is ExchangeKind.HEADERS:
        check_match_mode(row.arguments)
    elif kind is ExchangeKind.CONSISTENT_HASH:
        check_weight(row.routing_key)


def _bindings_to_drop(bindings: Iterable[int]) -> tuple[int, ...]:
    """Returns the bindings to drop next, or none if a deletion can take them all with it."""
    numbers = tuple(islice(bindings, _DROPPED_AT_ONCE_MAX + 1))
    return numbers[:-1] if len(numbers) > _DROPPED_AT_ONCE_MAX else ()


def no_exchange(namespace: str, name: str) -> RequestRefused:
    return RequestRefused("EXCHANGE_NOT_FOUND", f"no exchange '{name}' in namespace '{namespace}'")


def _refuse_reserved(name: str) -> None:
    if name.startswith(RESERVED_PREFIX):
        text = f"exchange name '{name}' has the reserved prefix '{RESERVED_PREFIX}'"
        raise RequestRefused("PERMISSION_DENIED", text)


def refuse_other_settings(wanted: StoredExchange, current: StoredExchange) -> None:
    if setting := wanted.difference(current):
        how = f"received {_shown(wanted, setting)} but current is {_shown(current, setting)}"
        text = f"inequivalent arg '{setting}' for exchange '{wanted.name}': {how}"
        raise RequestRefused("ALREADY_EXISTS", text, violations=[(f"config.{setting}", how)])


def _shown(exchange: StoredExchange, setting: str) -> str:
    if setting == "alternate_exchange":
        return f"'{exchange.alternate[0]}'" if exchange.alternate else "none"
    if setting.startswith("hash_"):
        name = getattr(exchange, setting)
        return f"'{name}'" if name else "none"
    value = exchange.kind.name if setting == "type" else getattr(exchange, f"is_{setting}")
    return f"'{value}'".lower()
