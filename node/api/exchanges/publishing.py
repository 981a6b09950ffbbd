"""Publishes the messages of one caller through exchanges: rights, quotas and back-pressure.

Routing needs a lease that proves this node's bindings to be current (`TopologyBarrier`). A node
that cannot get one is *cut off*. It still sends to replicated queues that a message names directly,
by a *provisional* route.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.exchange_rights import exchange_right, may_describe, route_effects
from node.api.access.reply_topics import may_name_reply
from node.api.access.rules import denied, require
from node.api.access.ticket import Ticket
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, Permission
from node.api.auth.quotas import Traffic
from node.base.records.headers import EXCHANGE_HEADER
from node.base.records.ingest import BatchRefused
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request, refused_of
from node.base.work.budget import NotQuick
from node.base.work.steps import completed
from node.log.produce.disk_admission import ANSWER_LIFETIME_S, DiskAdmission
from node.messaging.queues.transient.directory import TEMPORARY_SCHEMES, reply_target
from node.messaging.routing.copy_checks import RefusedCopy, find_refusal_among
from node.messaging.routing.matching import TooManySteps
from node.messaging.routing.publisher import PATIENCE_S, OrderedPublisher
from node.messaging.routing.refusals import RefusedByQueue, asks_for_nack, is_by_queue, naming_queue
from node.messaging.routing.router import (
    KEYS_MAX,
    STEPS_MAX,
    Headers,
    LazyRecord,
    Route,
    RoutedQueue,
    resource_of,
)
from node.messaging.routing.service import RoutingCore
from node.messaging.routing.slices import COPY_OVERHEAD_BYTES, send_in_slices
from node.messaging.routing.submission import Failures, RefusalListener, RoutedMessage
from node.messaging.routing.topology import no_exchange
from node.store.metadata.policies.matching import policies_of
from node.store.metadata.policies.queues import settings_with_policies
from node.store.metadata.routing.model import DEFAULT_EXCHANGE
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
from quorumq.v1.records_pb2 import Record

__all__ = [
    "EXCHANGE_HEADER",
    "PATIENCE_S",
    "ExchangePublisher",
    "RefusedByQueue",
    "Route",
    "RoutedMessage",
    "asks_for_nack",
    "is_by_queue",
    "naming_queue",
]


_MISSING_MAX = 32
# A paused caller checks this often whether its quotas allow it to continue.
_PAUSE_STEP_S = 0.25


class ExchangePublisher(OrderedPublisher):
    """Serves one caller, such as a channel or a connection, until `close`.

    For each message, call `route`, and `resolve` if that returns None. Then `add` the message; its
    result goes to `on_answers`, which the caller sets. Before the first message of a `batch`, await
    `room` unless `has_room` is true.
    """

    def __init__(
        self,
        core: RoutingCore,
        admission: Admission,
        usage: NamespaceUsage,
        disk_admission: DiskAdmission,
        ticket: Ticket,
        on_refusal: RefusalListener | None = None,
    ) -> None:
        context = ticket.context
        super().__init__(
            core,
            context.restricted_user,
            context.client.net_published,
            on_refusal,
            may_name=partial(may_describe, context),
        )
        self.set_answered(True)
        self._admission = admission
        self._usage = usage
        self._disk = disk_admission
        self._ticket = ticket
        self._context = ticket.context
        self._namespace = ticket.context.namespace
        self._barrier = core.barrier
        self._router = core.router
        # Hashes of routing keys that named no queue when the controller was last asked about them.
        self._missing: deque[int] = deque(maxlen=_MISSING_MAX)
        self._is_closed = False
        # The latest route that no deny entry covers, with the catalog's `edits` at that time.
        self._undenied: tuple[Route, int] | None = None

    def set_answered(self, is_answered: bool) -> None:
        """Says whether the client hears of refusals. If it does, it may retry, so a message that
        one queue is certain to refuse goes to none. Otherwise the other queues get their copies."""
        self._sequence.checks_first = is_answered

    def close(self) -> None:
        """Messages that have been added are still stored and answered."""
        self.flush()
        if not self._is_closed:
            self._is_closed = True
            self._ticket.__exit__()

    def route(
        self, exchange: str, keys: tuple[str, ...], headers: Headers, record: LazyRecord = Record
    ) -> Route | None:
        """Returns the queues for a message, or None if `resolve` has to decide."""
        is_current = self._barrier.is_current()
        if not is_current and (exchange or not self._barrier.is_cut_off):
            return None
        if self._ticket.revocation is not None or len(keys) > KEYS_MAX:
            return None
        if self._context.authorizer is not None:
            try:
                if not all(map(self._context.has, self._rights(exchange, keys))):
                    return None
            except RequestRefused:
                return None
        route = self._router.cached(self._namespace, exchange, keys)
        try:
            route = route or self._router.route(self._namespace, exchange, keys, headers, record)
        except NotQuick:
            return None
        if route is None or route.exchange.is_internal:
            return None
        if self._disk.is_needed and not self._disk.is_known_to_admit(route.topic_ids):
            return None
        if not is_current:
            return _provisional(route, keys)
        # The default exchange may lack a queue only because this node's catalog is behind.
        is_final = route.is_routed or exchange or hash(keys) in self._missing
        return route if is_final else None

    async def resolve(
        self, exchange: str, keys: tuple[str, ...], headers: Headers, record: LazyRecord = Record
    ) -> Route:
        """Works like `look_up`, but waits while a full disk keeps a queue from taking messages."""
        find = partial(self.look_up, exchange, keys, headers, record)
        return await self.await_disk(find, lambda route: [route])

    async def await_disk[T](
        self, find: Callable[[], Awaitable[T]], routes_of: Callable[[T], Iterable[Route]]
    ) -> T:
        """Returns the result of `find` once no full disk keeps its queues from taking messages.

        It calls `find` again after every wait, because bindings and rights can change meanwhile.
        """
        admitted: set[str] = set()
        while True:
            found = await find()
            if not self._disk.is_needed or self._context.deadline is not None:
                return found  # A caller with a deadline gets the leader's refusal instead.
            topic_ids = {one: None for route in routes_of(found) for one in route.topic_ids}
            if admitted.issuperset(topic_ids):
                return found
            if await self._disk.admits(topic_ids):
                admitted.update(topic_ids)
            else:
                admitted.clear()
                await asyncio.sleep(ANSWER_LIFETIME_S)

    async def look_up(
        self, exchange: str, keys: tuple[str, ...], headers: Headers, record: LazyRecord = Record
    ) -> Route:
        """Works like `route`, after catching up with the controller. Raises RequestRefused."""
        if len(keys) > KEYS_MAX:
            raise bad_request("routing_keys", f"at most {KEYS_MAX} are allowed")
        await asyncio.sleep(0)  # The steps below are costly, and may all finish without yielding.
        with AS_REFUSALS:
            deadline = self._deadline()
            await self._authorize(lambda *_: self._rights(exchange, keys))
            route = await self._while_cut_off(keys) if exchange == DEFAULT_EXCHANGE else None
            if route:
                return route
            await self._core.topology.exchange(self._namespace, exchange, deadline)
            if exchange == DEFAULT_EXCHANGE:
                await self._refresh_if_unknown(keys, deadline)
            await self._barrier.catch_up(deadline)
            # All publishers that have waited for the controller continue at the same moment.
            await self._core.back_pressure.link_room()
        try:
            route = await self._router.resolve(
                self._namespace, exchange, keys, headers, STEPS_MAX, record
            )
        except TooManySteps:
            text = f"matching takes more than {STEPS_MAX} steps: use fewer keys or wildcards"
            raise bad_request("routing_keys", text) from None
        # A queue that this node has only now learned of may belong to another topic.
        with AS_REFUSALS:
            require(self._context, self._rights(exchange, keys))
        if route is None:
            raise no_exchange(self._namespace, exchange)
        if route.exchange.is_internal:
            raise denied(f"cannot publish to the internal exchange '{exchange}'")
        return route

    def may_send(self, route: Route) -> bool:
        """Replaces `route` for a caller that has a route to one topic or queue. If it returns
        False, `admit` and `await_disk` have to decide."""
        is_valid = self._barrier.is_current() or route.is_provisional
        if not is_valid or self._ticket.revocation is not None:
            return False
        if self._disk.is_needed and not self._disk.is_known_to_admit(route.topic_ids):
            return False
        is_unrestricted = self._context.authorizer is None
        return is_unrestricted or all(map(self._context.has, _sending_rights(route)))

    async def admit(self, route: Route) -> None:
        """Raises RequestRefused unless the caller may send to the topic or queue."""
        with AS_REFUSALS:
            await self._authorize(lambda *_: _sending_rights(route))

    async def _authorize(self, rights: Callable[..., Iterable[Permission]]) -> None:
        if self._ticket.revocation is not None:
            raise RequestRefused.from_error(self._ticket.revocation.error)
        await self._admission.authorize(self._ticket, None, rights)
        # Each message is authorized by itself, so losing one right must not end the caller.
        self._ticket.permissions.clear()

    def submit(self, messages: Sequence[RoutedMessage], done: Callable[[Failures], None]) -> None:
        """Passes one result for each message to `done`, in a later turn of the event loop.

        None means that the message is unroutable, or that only exclusive queues lack their copy.
        If the settings of a bound queue have failed it, the result is a RefusedByQueue.
        """
        failures: Failures = [None] * len(messages)
        if (refused := self._storage_refusal()) is not None:
            failures = [refused if message.route.topic_ids else None for message in messages]
        if (authorizer := self._context.authorizer) is not None:
            size = 0
            has_denies = authorizer.has_denies(self._context.principal)
            for index, (route, data, _) in enumerate(messages):
                failures[index] = failures[index] or self._reply_denial(data)
                if has_denies:
                    failures[index] = failures[index] or self._route_denial(route)
                size += len(data) * max(1, len(route.destinations))
            self._admission.quotas.charge(self._context.principal, Traffic.PRODUCE, size)
        # Replicated queues have budgets of their own, so only copies for transient queues count.
        held = 0
        for route, data, _ in messages:
            if route.transient_queues:
                held += len(data) + COPY_OVERHEAD_BYTES * len(route.transient_queues)
        if held:
            self._held_bytes += held
            done = partial(self._release_and_answer, held, done)
        # A caller without a deadline may never retry, so it is blocked instead of refused.
        waits = self._context.deadline is None
        until = self._deadline().at
        self._core.copies.send(
            self._sequence, messages, failures, until, done, waits_for_disk=waits, user=self._user
        )

    def require_rights(self, messages: Sequence[RoutedMessage]) -> None:
        """Checks messages again that have waited for a commit. Raises RequestRefused."""
        if self._context.authorizer is None:
            return
        for route in dict.fromkeys(message.route for message in messages):
            exchange = route.exchange.name
            rights = self._rights(exchange, ()) if exchange else _sending_rights(route)
            try:
                require(self._context, rights)
            except RequestRefused as refused:
                self._admission.record_denial(self._ticket.operation, self._context, refused)
                raise

    def check(self, messages: Sequence[RoutedMessage]) -> None:
        """Applies the checks and charges of `submit` to messages that a transaction stores
        instead. Raises RequestRefused if any of them would fail."""
        if any(message.route.topic_ids for message in messages):
            self._usage.check(self._namespace)
        if (authorizer := self._context.authorizer) is not None:
            has_denies = authorizer.has_denies(self._context.principal)
            size = sum(len(data) * max(1, len(route.destinations)) for route, data, _ in messages)
            self._admission.quotas.charge(self._context.principal, Traffic.PRODUCE, size)
            for message in messages:
                if (refused := self._reply_denial(message.data)) is not None:
                    raise refused
                if has_denies and (refused := self._route_denial(message.route)) is not None:
                    raise refused

    def certain_refusal(self, copies: Sequence[RoutedMessage]) -> RefusedCopy | None:
        """Checks the copies of one message that the caller adds one by one."""
        return completed(find_refusal_among(self._core.catalog, copies))

    async def store(self, messages: Sequence[RoutedMessage]) -> Failures:
        """Submits messages with any number of copies, and waits for the results."""
        return await send_in_slices(messages, self.submit)

    def is_atomic(self, messages: Sequence[RoutedMessage]) -> bool:
        """Returns whether `store` is all or nothing, so that a commit needs no coordinator.

        That holds for a single copy, unless a full queue would turn it into a dead letter, or
        could still refuse it when it is due. `store` would also not report a deleted queue.
        """
        if len(messages) != 1 or messages[0].route.extra_copies:
            return False
        route, data, _ = messages[0]
        catalog = self._core.catalog
        if not all(map(catalog.topic_by_id, route.topic_ids)):
            return False
        for target in route.transient_queues:
            # Only the node of an exclusive queue knows whether a policy's overflow applies to it.
            may_dead_letter = target.dead_letters_refused or policies_of(catalog).sets("overflow")
            if may_dead_letter or route.delayed or Record.FromString(data).delay_ms:
                return False
        return not any(
            (rules := settings_with_policies(catalog, queue).rules) is not None
            and rules.overflow == QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
            for topic in filter(None, map(catalog.topic_by_id, route.topic_ids))
            for queue in catalog.queues_of(topic.number)
        )

    @property
    def has_room(self) -> bool:
        """Returns whether the quotas and the queues of the last messages allow more."""
        return not self._sequence.unfinished and not self._pause_s() and super().has_room

    async def room(self) -> None:
        await self._sequence.idle()
        await super().room()
        while pause_s := self._pause_s():  # noqa: ASYNC110
            await asyncio.sleep(min(pause_s + 0.001, _PAUSE_STEP_S))

    async def room_to_commit(self, messages: Sequence[RoutedMessage]) -> None:
        """Waits until messages that were routed earlier can be stored."""
        if not self.has_room:
            with self._core.back_pressure.waiting(sum(len(message.data) for message in messages)):
                await self.room()

        async def routes() -> Iterator[Route]:
            return (message.route for message in messages)

        await self.await_disk(routes, lambda found: found)

    async def _while_cut_off(self, keys: tuple[str, ...]) -> Route | None:
        """Returns a route through the default exchange if it must not wait for the controller."""
        await self._barrier.join()
        if not self._barrier.is_cut_off:
            return None
        route = await self._router.resolve(self._namespace, DEFAULT_EXCHANGE, keys, tuple)
        require(self._context, self._rights(DEFAULT_EXCHANGE, keys))
        return route and _provisional(route, keys)

    async def _refresh_if_unknown(self, keys: tuple[str, ...], deadline: Deadline) -> None:
        """Asks the controller once about unknown queues, because CreateSubscription can make one
        without waiting for the other nodes."""
        route = await self._router.resolve(self._namespace, DEFAULT_EXCHANGE, keys, tuple)
        if route is not None and not route.is_routed and hash(keys) not in self._missing:
            await self._core.topology.refresh(deadline)
            self._missing.append(hash(keys))

    def _release_and_answer(
        self, size: int, done: Callable[[Failures], None], failures: Failures
    ) -> None:
        self._release(size)
        done(failures)

    def _pause_s(self) -> float:
        if self._storage_refusal() is not None:
            return _PAUSE_STEP_S
        if self._context.authorizer is None:
            return 0.0
        return self._admission.quotas.wait_s(self._context.principal, Traffic.PRODUCE)

    def _storage_refusal(self) -> RequestRefused | None:
        try:
            self._usage.check(self._namespace)
        except RequestRefused as refused:
            return refused
        return None

    def _deadline(self) -> Deadline:
        if self._context.deadline is None:
            return Deadline(PATIENCE_S)
        return Deadline.of(self._context)

    def _rights(self, exchange: str, keys: Sequence[str]) -> Iterator[Permission]:
        if exchange != DEFAULT_EXCHANGE:
            yield exchange_right(Action.PRODUCE, self._namespace, exchange)
            return
        for name in keys:
            with suppress(RequestRefused):  # No queue can have this name.
                key = resource_of(self._namespace, name)
                if (queue := self._router.queue(key)) is not None:
                    yield _sending_right(queue, key)
                # Only those who received a request know its reply address.
                elif reply_target(name) is None:
                    is_late = name.startswith(TEMPORARY_SCHEMES)  # It is dropped, not denied.
                    yield Permission(Action.PRODUCE, key, is_for_sending=True, is_temporary=is_late)

    def _route_denial(self, route: Route) -> RequestRefused | None:
        """Refuses the whole message if one of its copies is denied, without saying which."""
        context = self._context
        checked = (route, self._core.catalog.edits)
        if checked != self._undenied and any(map(context.is_denied, route_effects(route))):
            text = "is denied 'produce' on a queue or an exchange that the message would reach"
            refused = denied(f"{context.principal.name} {text}")
            self._admission.record_denial(self._ticket.operation, context, refused)
            return refused
        self._undenied = checked
        return None

    def _reply_denial(self, data: bytes) -> RequestRefused | None:
        if not may_name_reply(data):
            return None
        try:
            self._admission.reply_rule.check_record(data, "", self._context)
        except (RequestRefused, BatchRefused) as failure:
            refused = refused_of(failure)
            self._admission.record_denial(self._ticket.operation, self._context, refused)
            return refused
        return None


def _provisional(route: Route, keys: tuple[str, ...]) -> Route | None:
    """Returns None unless each key names a replicated queue. An unknown queue may have been created
    meanwhile, and a transient one drops the messages for its predecessor without a refusal."""
    if route.transient_queues or len(route.destinations) < len(set(keys)):
        return None
    return Route(route.exchange, route.destinations, is_provisional=True, keys=[route.key])


def _sending_rights(route: Route) -> list[Permission]:
    return [_sending_right(one) for one in route.destinations if one.resource]


def _sending_right(queue: RoutedQueue, key: str = "") -> Permission:
    is_temporary = queue.target is not None and queue.target.is_temporary
    return Permission(
        Action.PRODUCE, queue.resource, is_for_sending=True, is_temporary=is_temporary, alias=key
    )
