"""Sends a connection the retained messages of its new subscriptions, a page at a time.

The next page is read only when the client has been sent the previous one. If a slow client's page
takes memory that the node needs, the page is dropped (*shed*) and later read again.

Pages are ordered by topic name. A message reaches the client through `deliveries`, which is in
memory, or is first *stored* in the replicated queue of a persistent session.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice, takewhile

from node.api.mqtt.access import MqttAccess
from node.api.mqtt.deliveries import DeliveryQueue
from node.api.mqtt.model import MqttMessage
from node.api.mqtt.parts import MqttParts
from node.base.filters.topic_filters import has_wildcards
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, refused_of
from node.messaging.mqtt.retained.service import PAGE_MESSAGES, PAGE_S, RetainedMessagePage
from node.messaging.mqtt.routing.subscriptions import MqttSubscription
from node.messaging.mqtt.sessions.session import PersistentSession

_PORTION_ITEMS = 500  # messages and user properties that one `enqueue` converts
# How often `_store` repeats changed values. A busier topic is soon corrected by its next message.
_CORRECTIONS_MAX = 3


class _Selection:
    """Holds the subscriptions that are read together: one, or many without wildcards."""

    def __init__(self, subscriptions: list[MqttSubscription]) -> None:
        self.by_filter = {subscription.filter: subscription for subscription in subscriptions}
        # The read is by `filter` for a single subscription, and by topic `names` for several.
        self.filter = subscriptions[0].filter if len(subscriptions) == 1 else ""
        self.names = [] if self.filter else sorted(self.by_filter)

    def subscription_of(self, message: MqttMessage) -> MqttSubscription:
        return self.by_filter[self.filter or message.topic]


@dataclass(eq=False, repr=False)
class RetainedFeed:
    """Reads the retained messages of one subscription after the other, in a task.

    A persistent session stores messages above QoS 0 in its queue, so that they can be redelivered.
    If it has a backlog it stores QoS 0 too, which would otherwise overtake older values.
    """

    parts: MqttParts
    access: MqttAccess
    deliveries: DeliveryQueue
    session: PersistentSession | None
    lose: Callable[[RequestRefused], None]  # ends the connection after a failure

    def __post_init__(self) -> None:
        self._wanted: dict[str, MqttSubscription] = {}  # by filter; the first is being read
        self._task: asyncio.Task[None] | None = None
        self._is_paused_or_done = asyncio.Event()

    async def add(self, subscriptions: list[MqttSubscription]) -> None:
        """Returns when all their messages are on their way, or the client has to catch up."""
        self._wanted.update((one.filter, one) for one in subscriptions)
        if self._task is None:
            self._is_paused_or_done.clear()
            self.deliveries.begin_retained()
            self._task = self.parts.tasks.start(self._run(), name="mqtt retained")
            self._task.add_done_callback(lambda _: self._is_paused_or_done.set())
        await self._is_paused_or_done.wait()

    def remove(self, topic_filter: str) -> None:
        self._wanted.pop(topic_filter, None)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        try:
            while self._wanted:
                selection = self._next_selection()
                await self._send(selection)
                for subscription in filter(self._is_wanted, selection.by_filter.values()):
                    self.remove(subscription.filter)
        except Exception as failure:
            self.lose(refused_of(failure))
        finally:
            self._task = None
            self.deliveries.end_retained()

    def _next_selection(self) -> _Selection:
        """Returns the leading subscriptions without wildcards, or else the first one alone."""
        leading = islice(self._wanted.values(), PAGE_MESSAGES)
        exact = list(takewhile(lambda one: not has_wildcards(one.filter), leading))
        first = next(iter(self._wanted.values()))
        return _Selection(exact or [first])

    def _is_wanted(self, subscription: MqttSubscription) -> bool:
        """Returns False if the client has unsubscribed or subscribed anew meanwhile."""
        return self._wanted.get(subscription.filter) is subscription

    async def _send(self, selection: _Selection) -> None:
        after = ""  # The next page begins after this topic name. Shedding moves it back.
        stored_until = ""  # the highest name offered so far, which must not be stored twice
        while True:
            page, next_after, _ = await self._read(selection, after)
            if not any(map(self._is_wanted, selection.by_filter.values())):
                return
            if page:
                await self._offer(page, selection, stored_until)
                stored_until = max(stored_until, page[-1].topic)
                del page  # Only the delivery queue counts what waits for the client.
                if (last_sent := await self._until_sent()) is not None:
                    after = last_sent or after  # The rest of the page was shed.
                    continue
            if not next_after:
                return
            after = next_after

    async def _read(self, selection: _Selection, after: str) -> RetainedMessagePage:
        return await self.parts.retained.page(
            self.access.namespace,
            selection.filter,
            Deadline(PAGE_S),
            after=after,
            names=selection.names,
        )

    async def _offer(
        self, page: list[MqttMessage], selection: _Selection, stored_until: str
    ) -> None:
        """Adds a page to the session's queue or to the delivery queue. The topics up to
        `stored_until` were stored before the page was read again."""
        to_store: list[MqttMessage] = []
        session = self.session
        for message in page:
            subscription = selection.subscription_of(message)
            if self._is_wanted(subscription) and self.access.may_receive(message.topic):
                copy = _copy(message, subscription)
                needs_storing = session and (copy.qos or session.window.has_backlog)
                if needs_storing and copy.topic > stored_until:
                    to_store.append(copy)
                elif not (session and copy.qos):  # Otherwise, the session's queue has it already.
                    self.deliveries.add_retained(copy)
        if to_store:
            before_first = to_store[0].topic[:-1]  # A prefix of a name sorts before the name.
            await self._store(to_store, selection, max(stored_until, before_first))
            self.deliveries.end_retained()  # The session's queue now has the order.
        self.deliveries.wake()

    async def _store(self, messages: list[MqttMessage], selection: _Selection, after: str) -> None:
        """Stores the page that begins after the topic `after`. A newer value may have reached the
        session's queue first, so the page is read again, and changed values are stored again."""
        assert self.session is not None
        for _ in range(_CORRECTIONS_MAX + 1):
            for portion in _portions(messages):
                await self.session.enqueue(portion)
            stored = {one.topic: one for one in messages}
            page = await self._read(selection, after)
            current = (_copy(one, selection.subscription_of(one)) for one in page.messages)
            messages = [one for one in current if one.topic in stored and stored[one.topic] != one]
            if not messages:
                return

    async def _until_sent(self) -> str | None:
        """Waits until the client is ready for more; see `DeliveryQueue.until_retained_sent`."""
        needs_room = self.session is not None  # Stored messages would pile up otherwise.
        if not self.deliveries.has_sent_retained(needs_room=needs_room):
            self._is_paused_or_done.set()
        return await self.deliveries.until_retained_sent(needs_room=needs_room)


def _copy(message: MqttMessage, wanted: MqttSubscription) -> MqttMessage:
    identifiers = (wanted.identifier,) if wanted.identifier else ()
    return message._replace(qos=min(message.qos, wanted.qos), subscription_ids=identifiers)


def _portions(messages: list[MqttMessage]) -> Iterator[list[MqttMessage]]:
    """Splits a page whose messages have so many properties that one call would take long."""
    first = 0
    items = 0
    for end, message in enumerate(messages, start=1):
        items += 1 + len(message.user_properties)
        if items >= _PORTION_ITEMS or end == len(messages):
            yield messages[first:end]
            first = end
            items = 0
