"""Attaches a subscription to the queues and topics that its destination stands for.

The *members* of a destination are its comma-separated parts, each of which may be a pattern. Every
matching queue or topic gets a `Feed`, including those that are created later.

A `Subscriber` defines the queues that keep the messages of topics for a durable subscription or for
the consumer of a virtual topic. Those queues are read in place of the topics.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from node.api.auth.permissions import Action
from node.api.context import RequestContext
from node.api.destinations.calls import NamedQueue, Topic
from node.api.destinations.directory import (
    DEAD_LETTER_QUEUE,
    DIRECT_SUFFIX,
    Subscriber,
    subscriber_of,
)
from node.api.queues.consuming import SourcedMessage
from node.api.queues.streams import NotForStreams
from node.base.filters.selector import Selector
from node.base.rpc.errors import RequestRefused, ignoring
from node.base.work.steps import Steps
from node.protocols.activemq.destinations.browsing import (
    Browser,
    replicated_messages,
    temporary_messages,
)
from node.protocols.activemq.destinations.consumer_options import queue_selector
from node.protocols.activemq.destinations.destination import Destination, ExchangeAddress, Kind
from node.protocols.activemq.destinations.errors import DestinationError, Problem, error_of
from node.protocols.activemq.destinations.exchanges import MISSING_EXCHANGE, bind_queue
from node.protocols.activemq.destinations.feeds import Feed, FeedOrigin
from node.protocols.activemq.destinations.naming import (
    members_of,
    shared_subscriber,
    virtual_subscriber,
)
from node.protocols.activemq.destinations.parts import ClientParts
from node.protocols.activemq.destinations.subscription import Subscription
from node.protocols.activemq.destinations.targets import require_visible
from node.protocols.activemq.destinations.temporaries import OwnTemporaries

FEEDS_MAX = 1_000  # of one subscription
_OPTIONAL_TARGET_REFUSALS = (
    "TOPIC_NOT_FOUND",
    "TOPIC_REPLACED",
    "SUBSCRIPTION_NOT_FOUND",
    "PERMISSION_DENIED",
)


class _FeedTarget(NamedTuple):
    """A queue or topic to read. It `is_required` if the client has named it without a pattern."""

    storage: NamedQueue | Topic
    destination: Destination
    is_required: bool

    @property
    def key(self) -> str:
        storage = self.storage
        return storage.subscription_id if isinstance(storage, NamedQueue) else storage.topic_id


@dataclass(eq=False, repr=False)
class FeedAttacher:
    """Serves one subscription, and follows the catalog for it if its sources can change.

    Its methods raise DestinationError and RequestRefused.
    """

    parts: ClientParts
    subscription: Subscription
    selector: Selector | None
    durable: Subscriber | None

    def __post_init__(self) -> None:
        self._api = self.parts.api.destinations
        self._directory = self._api.directory
        # `open` removes the options that it cannot honour, and adds them to `ignored`.
        self.options = options = self.subscription.options
        self._queue_selector = queue_selector(options, self.parts.connection_id)
        self._members = [part for part in members_of(options.destination) if not part.is_advisory]
        # The definitions of the queues that subscribe to topics for this consumer.
        self._subscribers = (
            [self.durable]
            if self.durable
            else [*filter(None, map(virtual_subscriber, self._members))]
        )
        self._bound_queue = ""  # the queue that collects the messages of an exchange
        self._generation: tuple[int, ...] = ()  # of the catalog, when `_follow` last searched it
        self._last_old_topic = 0  # Topics with higher numbers are younger than the last search.
        self._is_following = False  # `_follow` is running.

    async def open(self, temporaries: OwnTemporaries) -> None:
        if self.options.exchange is not None:
            await self._open_exchange(self.options.exchange)
        await self.parts.retrying(self._create_missing)
        if self.options.shared_name and self.options.destination.is_topic:
            await self._open_shared_subscriber()
        if self.options.is_browser and not any(part.is_topic for part in self._members):
            self._browse(await self._find_targets(), temporaries)
            return
        self._last_old_topic = self._directory.last_topic_number
        for member in self._members:
            if member.is_temporary:
                await self._attach_temporary(member, temporaries)
        await self._attach_missing()
        is_changeable = self._subscribers or any(part.is_pattern for part in self._members)
        if is_changeable and not self.subscription.is_stopped:
            self.subscription.on_stop.append(self._api.watch(self._catalog_changed))
            self._catalog_changed()

    async def _open_exchange(self, address: ExchangeAddress) -> None:
        if await self.parts.retrying(partial(self._api.find_exchange, address.name)):
            self._bound_queue = await bind_queue(self.parts, self.options, address)
            self._members = []
            self._subscribers = []
            return
        ignored = (*self.options.ignored, MISSING_EXCHANGE)
        self.options = replace(self.options, exchange=None, new_queue=None, ignored=ignored)
        self.subscription.on_stop.append(self._api.watch(partial(self._end_if_declared, address)))

    def _end_if_declared(self, address: ExchangeAddress) -> None:
        """Senders use a new exchange at once, so the client has to subscribe again."""
        if self._api.has_exchange(self.parts.namespace, address.name):
            text = f"the exchange {address.name!r} has been declared"
            self.subscription.fail(DestinationError(Problem.UNAVAILABLE, text))

    async def _open_shared_subscriber(self) -> None:
        """Does without the settings if the user may not choose them. If a quota or a mirror forbids
        the queue, the consumer reads the topic itself, as it would in ActiveMQ."""
        options = self.options
        subscriber = shared_subscriber(options.shared_name, options.destination.name)
        create = partial(self._api.open_subscriber, subscriber)
        for settings in (options.new_queue, None):
            try:
                await self.parts.retrying(partial(create, settings=settings))
            except RequestRefused as refused:
                if refused.is_temporary:
                    raise
            else:
                self.durable = subscriber
                return
        self.options = replace(options, ignored=(*options.ignored, "durable"))

    async def _create_missing(self, context: RequestContext) -> None:
        """Checks the caller's rights, and creates the queues and topics that do not exist."""
        has_pattern = any(member.is_pattern for member in self._members)
        await self._api.catch_up(context, is_thorough=has_pattern)
        await require_visible(self._api, self._members, Action.CONSUME, context)
        for subscriber in self._subscribers:
            await self._api.open_subscriber(subscriber, context)
        if self.durable:
            return
        for member in self._members:
            if member.is_temporary or member.is_pattern or virtual_subscriber(member):
                continue
            if member.is_topic:
                await self._api.open_topic(member.name, context)
            else:
                await self._api.open_queue(member.name, context, self.options.new_queue)

    # --- what to read ----------------------------------------------------------------------------

    async def _find_targets(self) -> dict[str, _FeedTarget]:
        """Returns the queues and topics to read, by storage id. All consumers with patterns search
        again after a change, so the search is paced."""
        return await self.parts.api.work.run(self._search())

    def _search(self) -> Steps[dict[str, _FeedTarget]]:
        wanted: dict[str, _FeedTarget] = {}
        if self._bound_queue:
            self._add_allowed(wanted, self._exchange_targets())
        for member in self._members:
            if member.is_pattern:
                yield
            if self.durable:
                candidates = self._durable_targets(self.durable, member)
            else:
                candidates = self._member_targets(member)
            self._add_allowed(wanted, candidates)
        return wanted

    def _add_allowed(
        self, wanted: dict[str, _FeedTarget], candidates: Iterator[_FeedTarget]
    ) -> None:
        context = self.parts.new_context()
        for target in candidates:
            storage = target.storage
            if isinstance(storage, NamedQueue):
                is_allowed = self._api.may_consume(storage.topic, storage.subscription, context)
            else:
                is_allowed = self._api.may_consume(storage.name, None, context)
            if target.is_required or (is_allowed and target.key not in wanted):
                wanted[target.key] = target
        if len(wanted) > FEEDS_MAX:
            text = f"a consumer may read {FEEDS_MAX} destinations, but {len(wanted)} match"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)

    def _exchange_targets(self) -> Iterator[_FeedTarget]:
        """Yields the bound queue, and any with the messages from before the exchange existed."""
        namespace = self.parts.namespace
        if (bound := self._directory.queue(namespace, self._bound_queue)) is None:
            raise _deleted(self._bound_queue)
        yield from self._queue_targets(bound, is_required=True)
        with ignoring("BAD_NAME"):
            if earlier := self._directory.queue(namespace, self.options.destination.name):
                yield from self._queue_targets(earlier, is_required=False)

    def _durable_targets(self, durable: Subscriber, member: Destination) -> Iterator[_FeedTarget]:
        namespace = self.parts.namespace
        if (own := self._directory.queue(namespace, durable.name)) is None:
            raise _deleted(durable.name)
        queues = (
            self._directory.members(namespace, replace(durable, topics=(member.name,)))
            if durable.has_members
            else {durable.topics[0]: own}
        )
        for name, queue in queues.items():
            if queue is not None:
                yield _FeedTarget(queue, Destination(Kind.TOPIC, name), name in durable.topics)

    def _member_targets(self, member: Destination) -> Iterator[_FeedTarget]:
        namespace = self.parts.namespace
        directory = self._directory
        if member.kind is Kind.TOPIC and member.is_pattern:
            for name, topic in directory.topics(namespace, member.name):
                yield _FeedTarget(topic, Destination(Kind.TOPIC, name), is_required=False)
        elif member.kind is Kind.TOPIC:
            if (found := directory.topic(namespace, member.name)) is None:
                raise _deleted(member.name)
            yield _FeedTarget(found, member, is_required=True)
        elif member.kind is Kind.QUEUE and member.is_pattern:
            for queue in directory.queues(namespace, member.name):
                yield from self._queue_targets(queue, is_required=False)
        elif member.kind is Kind.QUEUE:
            if (named := directory.queue(namespace, member.name)) is None:
                raise _deleted(member.name)
            yield from self._queue_targets(named, is_required=True)

    def _queue_targets(self, queue: NamedQueue, *, is_required: bool) -> Iterator[_FeedTarget]:
        """Yields the queue. A virtual topic's queue may have a second one, for direct sends."""
        destination = Destination(Kind.QUEUE, queue.name)
        yield _FeedTarget(queue, destination, is_required)
        if subscriber_of(queue) is not None:
            direct = self._directory.queue(self.parts.namespace, queue.name + DIRECT_SUFFIX)
            if direct is not None:
                yield _FeedTarget(direct, destination, is_required=False)

    # --- attaching -------------------------------------------------------------------------------

    def _catalog_changed(self) -> None:
        if not self._is_following and self._generation != self._directory.generation:
            self._is_following = True
            self.parts.start(self._follow(), "subscription")

    async def _follow(self) -> None:
        """Attaches newly matching queues and topics until it has caught up with the catalog."""
        subscription = self.subscription
        try:
            while self._generation != self._directory.generation and not subscription.is_stopped:
                generation = self._directory.generation
                for subscriber in self._subscribers:
                    if subscriber.has_members:
                        await self.parts.retrying(partial(self._api.add_members, subscriber.name))
                await self._attach_missing()
                self._generation = generation
        except RequestRefused as refused:
            subscription.fail(error_of(refused))
        except DestinationError as error:
            subscription.fail(error)
        finally:
            self._is_following = False

    async def _attach_missing(self) -> None:
        last_topic = self._directory.last_topic_number
        for key, wanted in (await self._find_targets()).items():
            if key not in self.subscription.feeds and not self.subscription.is_stopped:
                try:
                    await self.parts.retrying(partial(self._attach, wanted))
                except RequestRefused as refused:
                    if wanted.is_required or refused.reason not in _OPTIONAL_TARGET_REFUSALS:
                        raise
        # A topic that a grant or a renaming adds later must not be read from its start.
        self._last_old_topic = last_topic

    async def _attach(self, wanted: _FeedTarget, context: RequestContext) -> None:
        feed = Feed(self.subscription, _origin(wanted), self.parts)
        storage = wanted.storage
        if isinstance(storage, NamedQueue) and storage.is_stream:
            consumption = await self.parts.api.consuming.consume(
                self._api.handle(storage),
                feed,
                context,
                selector=self._queue_selector,
                stream=self.options.stream,
            )
        elif isinstance(storage, NamedQueue):
            if storage.is_opening or self._api.lacks_dead_letter_queue(context.namespace, storage):
                await self._api.find_queue(storage.name, context)
            handle = self._api.handle(storage)
            feed.ack_timeout_ms = handle.ack_timeout_ms
            if storage.name != DEAD_LETTER_QUEUE:
                feed.keeps_rejected = handle.keeps_rejected
            consumption = await self.parts.api.consuming.consume(
                handle,
                feed,
                context,
                selector=self._queue_selector,
                takes_over=self.options.is_exclusive,
            )
            feed.may_have_more = partial(handle.has_more_for, consumption.source, consumption)
        else:
            # A topic that was created after the subscription is read from its start.
            is_copied = storage.restored_by or storage.source_id
            is_new = storage.number > self._last_old_topic and not is_copied
            consumption = await self._api.follow(
                storage, feed, context, selector=self.selector, is_from_start=is_new
            )
        feed.attached(consumption)
        self.subscription.add_feed(wanted.key, feed)

    async def _attach_temporary(self, member: Destination, temporaries: OwnTemporaries) -> None:
        queue = temporaries.queue(member)
        if member.is_topic:
            topic = temporaries.topics[member]
            queue = topic.subscribe(self.parts.owner, self.selector)
            self.subscription.on_stop.append(partial(topic.unsubscribe, queue))
        origin = FeedOrigin(queue.storage_id, member, True, queue=str(member))
        feed = Feed(self.subscription, origin, self.parts)
        feed.checks_expiry = True
        feed.keeps_rejected = lambda: member.is_topic
        consumption = await self.parts.api.consuming.consume(
            queue,
            feed,
            self.parts.new_context(),
            selector="" if member.is_topic else self._queue_selector,
            takes_over=self.options.is_exclusive,
        )
        feed.attached(consumption)
        feed.may_have_more = partial(queue.has_more_for, consumption.source, consumption)
        self.subscription.add_feed(queue.storage_id, feed)

    # --- browsing --------------------------------------------------------------------------------

    def _browse(self, targets: dict[str, _FeedTarget], temporaries: OwnTemporaries) -> None:
        browsers: dict[str, Browser] = {}

        def add(key: str, origin: FeedOrigin, messages: AsyncIterator[SourcedMessage]) -> None:
            feed = Feed(self.subscription, origin, self.parts)
            feed.checks_expiry = True
            browsers[key] = Browser(messages, feed)
            feed.attached(browsers[key])
            self.subscription.add_feed(key, feed)

        for key, wanted in targets.items():
            queue = wanted.storage
            assert isinstance(queue, NamedQueue)
            if queue.is_stream and not wanted.is_required:
                continue
            self._api.require_consuming(queue, self.parts.new_context())
            if queue.is_stream:
                raise NotForStreams("browsing")
            add(key, _origin(wanted), replicated_messages(self.parts, queue, self._queue_selector))
        for member in self._members:
            if member.is_temporary:
                own = temporaries.queue(member)
                origin = FeedOrigin(own.storage_id, member, True, queue=str(member))
                add(own.storage_id, origin, temporary_messages(own, self.selector))
        if (task := self.parts.start(self._run_browsers(browsers, targets), "browser")) is not None:
            self.subscription.on_stop.append(task.cancel)

    async def _run_browsers(
        self, browsers: dict[str, Browser], targets: dict[str, _FeedTarget]
    ) -> None:
        await self.subscription.started()
        try:
            for key, browser in browsers.items():
                queue = targets[key].storage if key in targets else None
                if isinstance(queue, NamedQueue):
                    await self._api.run_browser(queue, browser.run, self.parts.new_context())
                else:
                    await browser.run()  # A connection needs no right on its temporary queues.
        except RequestRefused as refused:
            self.subscription.fail(error_of(refused))
        else:
            self.subscription.receiver.browsed()


def _origin(wanted: _FeedTarget) -> FeedOrigin:
    storage, destination, is_required = wanted
    origin = partial(FeedOrigin, storage.topic_id, destination, is_required)
    if not isinstance(storage, NamedQueue):
        return origin(topic=storage.name)
    if storage.is_stream:
        return origin(queue=storage.name, topic=storage.topic, is_stream=True)
    return origin(queue=storage.name, topic=storage.topic, subscription=storage.subscription)


def _deleted(name: str) -> DestinationError:
    return DestinationError(Problem.INVALID_DESTINATION, f"{name} was deleted")
