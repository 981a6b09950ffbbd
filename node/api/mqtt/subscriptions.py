"""Keeps the subscriptions of one connection, and passes it their live and shared messages.

A *live* message comes straight from its publisher, without being stored. A *share* is a `$share/`
subscription, which consumes from a queue. The *figures* are the statistics below `$SYS/`. A
persistent session also stores its subscriptions in the catalog, from which publishers copy messages
to its queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from node.api.access.rules import denied
from node.api.mqtt.access import MqttAccess
from node.api.mqtt.deliveries import DeliveryQueue, Lease
from node.api.mqtt.filter_memory import FilterMemory, memory_of
from node.api.mqtt.model import MqttMessage, SubscribeRequest
from node.api.mqtt.parts import MqttParts
from node.api.mqtt.retained_feed import RetainedFeed
from node.api.mqtt.system_topics import Figures, matches_figures
from node.base.filters.topic_filters import SHARE_PREFIX, has_wildcards, matches_topic
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import pause_if_due
from node.base.work.steps import Steps
from node.delivery.push.shared_prefetch import PrefetchMember, SharedPrefetch
from node.delivery.push.source import Receipt
from node.messaging.live.model import LiveMessage, LiveSubscription
from node.messaging.mqtt.message import live_message, live_space
from node.messaging.mqtt.routing.shares import SHARE_QOS_MAX, ShareMember
from node.messaging.mqtt.routing.subscriptions import (
    ChangeFence,
    MqttSubscription,
)
from node.messaging.mqtt.sessions.session import PersistentSession

_EARLY_LEVELS_MAX = 100


class _Share:
    """Implements `ShareReceiver` for one shared subscription."""

    member: ShareMember

    def __init__(self, owner: Subscriptions, options: MqttSubscription) -> None:
        self.options = options
        self.lost = owner.lose
        self._owner = owner
        self._queue = owner.access.rights.share_key(options.filter)

    def room(self) -> int:
        # The share can ask for room before `join` has returned the member.
        return self._owner.deliveries.room(self.member) if hasattr(self, "member") else 0

    def deliver(self, message: MqttMessage, receipt: Receipt) -> bool:
        access = self._owner.access
        if not access.may_receive(message.topic, self._queue):
            if access.rights.may_subscribe(self.options.filter):
                return False  # It does not match the filter, so it was sent straight to the queue.
            # The other members must still get it.
            self.member.detach()
            loop = asyncio.get_running_loop()
            loop.call_soon(self.member.requeue, [receipt])
            loop.call_soon(self.lost, denied("the right to a shared subscription has ended"))
            return True
        self._owner.deliveries.add_shared(
            _copy(message, [self.options]), Lease(self.member, receipt)
        )
        return True


@dataclass(eq=False, repr=False)
class Subscriptions:
    """The subscriptions of one connection, and its `Subscriber` in the live fan-out.

    A persistent session takes only QoS 0 deliveries from the fan-out, and the rest from its queue.
    `lose` ends the connection.
    """

    parts: MqttParts
    access: MqttAccess
    deliveries: DeliveryQueue
    session: PersistentSession | None
    fence: ChangeFence
    lose: Callable[[RequestRefused], None]

    def __post_init__(self) -> None:
        self.by_filter: dict[str, MqttSubscription] = {}
        self._system_subscriptions: dict[str, MqttSubscription] = {}  # by filter
        self._figures: Figures = {}  # as the client knows them
        self._is_stopped = False
        self._memory = FilterMemory(self.parts.filter_memory, self.access.context.principal.name)
        self._live: dict[tuple[int, str], LiveSubscription] = {}  # by lowest QoS and filter
        self._shares: dict[str, _Share] = {}
        self._withheld: tuple[str, ...] = ()  # the shares that were resumed without their right
        self._feed: RetainedFeed | None = None
        self._listens_above_qos_0 = self.session is None

    async def resume(self) -> None:
        """Takes up the stored subscriptions of the session."""
        assert self.session is not None
        await self.parts.router.routing.barrier.join()  # Another node may have changed them.
        for subscription in self.parts.subscriptions.of(self.session.queue):
            await pause_if_due()
            self._memory.take(memory_of(subscription.filter))
            if _is_shared(subscription) and self.access.rights.may_subscribe(subscription.filter):
                await self._join(subscription)
            elif _is_shared(subscription):
                self._withheld += (subscription.filter,)
                self.access.watch(self._review_withheld)
            await self._activate(subscription)
        await self.parts.live.announced()

    def _review_withheld(self) -> None:
        """Ends the connection once a withheld share is allowed again, so that it rejoins."""
        if any(map(self.access.rights.may_subscribe, self.withheld_shares)):
            self.access.unwatch(self._review_withheld)
            self.lose(RequestRefused("NO_LEADER", "reconnect to resume a shared subscription"))

    def listen_early(self, requests: Sequence[SubscribeRequest]) -> None:
        """Begins to receive live messages for subscriptions that need no write, and that `add` is
        going to accept."""
        levels = sum(_levels(request.filter) for request in requests)
        count = len(self.by_filter) + len(requests)
        fits = count <= self.parts.subscriptions.count_max
        fits = fits and self._memory.fits(sum(memory_of(request.filter) for request in requests))
        if not fits or levels > _EARLY_LEVELS_MAX or self.session is not None:
            return
        for request in requests:
            if not _is_shared(request) and self.access.rights.may_subscribe(request.filter):
                options = _options_of(request)
                self._listen(0, options)
                self._listen(1, options)

    async def add(self, requests: Sequence[SubscribeRequest]) -> list[int | RequestRefused]:
        """Returns the granted QoS of each subscription, or why it was refused."""
        wanted = [_options_of(request) for request in requests]
        refusals, admitted = await self._admit(wanted)
        accepted = [index for index, refused in enumerate(refusals) if refused is None]
        if self.session is not None and accepted:
            to_store = [wanted[index] for index in accepted]
            context = self.access.context
            queue = self.session.queue
            outcomes = await self.parts.subscriptions.add(queue, to_store, self.fence, context)
            for index, refused in zip(accepted, outcomes, strict=True):
                refusals[index] = refused
        needing_retained = []
        for request, subscription, refused in zip(requests, wanted, refusals, strict=True):
            is_new = subscription.filter not in self.by_filter
            if refused is None:
                handling = request.retain_handling  # See SubscribeRequest.
                wants_retained = handling == 0 or (handling == 1 and is_new)
                if wants_retained and not _is_shared(subscription):
                    self.deliveries.begin_retained()
                    needing_retained.append(subscription)
                await self._activate(subscription)
                await pause_if_due()
            elif is_new:
                await self._leave(subscription.filter)
        self._memory.give(sum(memory_of(one) for one in admitted if one not in self.by_filter))
        await self.parts.live.announced()
        await self._send_figures(needing_retained)
        if needing_retained:
            self._feed = self._feed or RetainedFeed(
                self.parts, self.access, self.deliveries, self.session, self.lose
            )
            await self._feed.add(needing_retained)
        return [refused or one.qos for one, refused in zip(wanted, refusals, strict=True)]

    async def _admit(
        self, wanted: list[MqttSubscription]
    ) -> tuple[list[RequestRefused | None], list[str]]:
        """Checks rights and limits, and joins the shares. Returns each subscription's refusal or
        None, and the filters for which memory was taken."""
        admitted: list[str] = []
        refusals: list[RequestRefused | None] = []
        added: set[str] = set()
        for subscription in wanted:
            await pause_if_due()
            is_new = subscription.filter not in self.by_filter and subscription.filter not in added
            try:
                await self._check_right(subscription.filter)
                if is_new:
                    self._check_count(len(self.by_filter) + len(added) + 1)
                    self._memory.take(memory_of(subscription.filter))
                    admitted.append(subscription.filter)
                if _is_shared(subscription):
                    await self._join(subscription)
            except RequestRefused as refused:
                if refused.error.retriable:
                    raise
                refusals.append(refused)
            else:
                refusals.append(None)
                if is_new:
                    added.add(subscription.filter)
        return refusals, admitted

    async def _check_right(self, topic_filter: str) -> None:
        try:
            await self.access.check_subscribe(topic_filter)
        except RequestRefused as refused:
            if refused.reason == "PERMISSION_DENIED":
                self.parts.refused_filters.note(self.access, topic_filter)
            raise

    def _check_count(self, count: int) -> None:
        most = self.parts.subscriptions.count_max
        if count > most:
            text = f"a session can have at most {most} subscriptions (mqtt_subscriptions_max)"
            raise RequestRefused("QUOTA", text, retriable=False)

    async def _send_figures(self, new: list[MqttSubscription]) -> None:
        """New subscriptions get the present figures as retained messages."""
        wanted = [one for one in new if one.filter in self._system_subscriptions]
        if not wanted:
            return
        for topic, payload in (await self.parts.system.current()).items():
            self._send_figure(MqttMessage(topic, payload), wanted, is_retained=True)

    def _on_figures(self, figures: Figures) -> None:
        for topic, payload in figures.items():
            if self._figures.get(topic) != payload:
                message = MqttMessage(topic, payload, retain=True)
                self._send_figure(message, self._system_subscriptions.values(), is_retained=False)

    def _send_figure(
        self, message: MqttMessage, among: Iterable[MqttSubscription], *, is_retained: bool
    ) -> None:
        wanted = [one for one in among if matches_topic(one.filter, message.topic)]
        if wanted and self.access.may_receive(message.topic):
            copy = _copy(message, wanted)
            if self.deliveries.add_live(copy._replace(retain=True) if is_retained else copy):
                self._figures[message.topic] = message.payload

    async def _join(self, options: MqttSubscription) -> None:
        if options.filter not in self._shares:
            share = _Share(self, options)
            access = self.access
            share.member = await self.parts.shares.join(
                access.namespace, options.filter, share, access.context
            )
            access.context.client.leases_from(share.member.source)
            self._shares[options.filter] = share
            if self.deliveries.shared_prefetch is None and len(self._queues()) > 1:
                self.deliveries.shared_prefetch = SharedPrefetch(self._queues)
                self.deliveries.session_window = self.session.window if self.session else None

    async def _leave(self, topic_filter: str) -> None:
        if self._system_subscriptions.pop(topic_filter, None) and not self._system_subscriptions:
            self.parts.system.unwatch(self._on_figures)
        for qos in (0, 1):
            if (live := self._live.pop((qos, topic_filter), None)) is not None:
                self.parts.live.unsubscribe(live)
        if (share := self._shares.pop(topic_filter, None)) is not None:
            await share.member.leave()

    async def _activate(self, options: MqttSubscription) -> None:
        if options.filter not in self.by_filter:
            self.parts.system.counts.subscriptions += 1
        self.by_filter[options.filter] = options
        if (share := self._shares.get(options.filter)) is not None:
            share.options = options
            share.member.wake()
        if _is_shared(options):
            return
        if matches_figures(options.filter):
            self._system_subscriptions[options.filter] = options
            self.parts.system.watch(self._on_figures)
        self._listen(0, options)
        if self._listens_above_qos_0:
            self._listen(1, options)
        elif not options.qos:
            # A QoS 0 subscription needs messages of any QoS live. Other filters must listen too,
            # so that `deliver_live` can skip a message that one of them has the session store.
            self._listens_above_qos_0 = True
            for one in sorted(self.by_filter.values(), key=lambda one: -one.qos):
                if not _is_shared(one):
                    self._listen(1, one)
                    await pause_if_due()

    def _listen(self, qos: int, options: MqttSubscription) -> None:
        """Subscribes to the live messages that are published at QoS 0, or at QoS 1 and 2."""
        text = options.filter
        live = self._live.get((qos, text))
        if live is None:
            space = live_space(self.access.namespace, qos)
            live = LiveSubscription(space, text, has_wildcards(text), self)
            self._live[qos, text] = live
            self.parts.live.subscribe(live)
        live.options = options
        live.on_gap = self._on_gap if qos and options.qos and not self.session else None

    def _on_gap(self) -> None:
        """Only the end of the session can tell the client that it has missed a message."""
        if not self._is_stopped:
            self.lose(RequestRefused("NO_LEADER", "messages from another node have been lost"))

    async def remove(self, filters: Sequence[str]) -> list[bool]:
        """Returns whether each subscription existed."""
        # A connection that ended uncleanly may have added one since the session was resumed.
        may_exist = self.fence.unclean_epoch or any(
            topic_filter in self.by_filter for topic_filter in filters
        )
        if self.session is not None and may_exist:
            queue = self.session.queue
            context = self.access.context
            await self.parts.subscriptions.remove(queue, filters, self.fence, context)
        existed = []
        for topic_filter in filters:
            await pause_if_due()
            existed.append(self.by_filter.pop(topic_filter, None) is not None)
            if existed[-1]:
                self.parts.system.counts.subscriptions -= 1
                self._memory.give(memory_of(topic_filter))
            if self._feed is not None:
                self._feed.remove(topic_filter)
            await self._leave(topic_filter)
        return existed

    def deliver_live(self, message: LiveMessage, matches: Sequence[LiveSubscription]) -> int:
        published = live_message(message)
        access = self.access
        is_own = published.origin == access.client_id
        wanted = [one.options for one in matches if not (is_own and one.options.no_local)]
        if not wanted or not access.may_receive(published.topic):
            return 0
        copy = _copy(published, wanted)
        return 0 if copy.qos and self.session else self.deliveries.add_live(copy)

    @property
    def withheld_shares(self) -> list[str]:
        """The shared subscriptions of the session that its user lacked the right to resume."""
        return [one for one in self._withheld if one in self.by_filter and one not in self._shares]

    def members(self) -> Iterator[ShareMember]:
        return (share.member for share in self._shares.values())

    def _queues(self) -> list[PrefetchMember]:
        """Returns the session's window and the shares, which all fill the client's window."""
        stored = [self.session.window] if self.session else []
        return [*stored, *self.members()]

    def stop(self) -> None:
        """Ends the subscriptions. The caller closes `deliveries`, and makes the members leave."""
        self.parts.router.routing.work.start(self._unsubscribing())
        if not self._is_stopped:
            self.parts.system.counts.subscriptions -= len(self.by_filter)
        self._is_stopped = True
        self.parts.system.unwatch(self._on_figures)
        self.access.unwatch(self._review_withheld)
        self._memory.clear()
        for member in self.members():
            member.detach()
        if self._feed is not None:
            self._feed.close()

    def _unsubscribing(self) -> Steps[None]:
        while self._live:
            _, live = self._live.popitem()
            self.parts.live.unsubscribe(live)
            yield


def _is_shared(options: MqttSubscription | SubscribeRequest) -> bool:
    return options.filter.startswith(SHARE_PREFIX)


def _levels(topic_filter: str) -> int:
    return topic_filter.count("/") + 1


def _options_of(request: SubscribeRequest) -> MqttSubscription:
    qos = min(request.qos, SHARE_QOS_MAX) if _is_shared(request) else request.qos
    return MqttSubscription(
        request.filter, qos, request.no_local, request.retain_as_published, request.identifier
    )


def _copy(message: MqttMessage, wanted: Sequence[MqttSubscription]) -> MqttMessage:
    """Returns the one copy that serves all these subscriptions."""
    qos = 0
    retain = False
    identifiers = []
    for one in wanted:
        qos = max(qos, one.qos)
        retain = retain or one.retain_as_published
        if one.identifier:
            identifiers.append(one.identifier)
    if qos >= message.qos and not (message.retain or identifiers or message.subscription_ids):
        return message
    return message._replace(
        qos=min(qos, message.qos),
        retain=message.retain and retain,
        subscription_ids=tuple(sorted(set(identifiers))),
    )
