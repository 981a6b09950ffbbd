"""Offers the channels of Redis Pub/Sub, with their rights and quotas.

Names are Latin-1 text, so that any bytes can be one. Rights come from `ChannelApi.rights`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from functools import partial

from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.channel_rights import REDIS_PREFIX, ChannelRights
from node.api.auth.channel_rules import CHANNEL_BYTES_MAX
from node.api.auth.permissions import Action
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.base.shares import UserShares
from node.base.work.budget import WorkBudget
from node.base.work.steps import Steps, mapped
from node.messaging.live.counts import SubscriptionCounts
from node.messaging.live.model import LiveMessage, LiveSubscription, Space, SpaceKind
from node.messaging.live.service import LiveFanOut

__all__ = ["ChannelApi", "ChannelRights", "LiveMessage", "LiveSubscription", "Space", "SpaceKind"]

MESSAGE_BYTES_MAX = 16 << 20
SUBSCRIPTION_BYTES_MAX = 64 << 20  # of one user on one node
# Estimates of a subscription's memory. A pattern takes more than a name, because it is compiled.
_SUBSCRIPTION_BYTES = 600
_BYTES_PER_PATTERN_BYTE = 20


class ChannelApi:
    """Publishes and subscribes through the live fan-out, which stores nothing.

    To publish, call the fast `offer`, and await `queue` if that returns None. The coroutines raise
    RequestRefused.
    """

    def __init__(
        self, live: LiveFanOut, counts: SubscriptionCounts, admission: Admission, work: WorkBudget
    ) -> None:
        self.announced = live.announced
        self._live = live
        self._counts = counts
        self._admission = admission
        self._quotas = admission.quotas
        self._work = work
        self._subscribed = UserShares(SUBSCRIPTION_BYTES_MAX)

    def rights(self, context: RequestContext, namespace: str) -> ChannelRights:
        """Returns the rights of a connection, whose context must be authenticated already."""
        return ChannelRights(self._admission, context, REDIS_PREFIX, namespace)

    # --- publishing

    def offer(self, message: LiveMessage, rights: ChannelRights) -> asyncio.Future[int] | None:
        """Returns the future number of deliveries, or None if the message needs `queue`."""
        context = rights.context
        if _size_fault(message) or not self._live.has_room(message.space):
            return None
        if context.authorizer is not None:
            must_wait = self._quotas.wait_s(context.principal, Traffic.PRODUCE)
            if must_wait or not rights.may_publish(message.topic):
                return None
            self._quotas.charge(context.principal, Traffic.PRODUCE, _size(message))
        return self._publish(message, context)

    async def queue(self, message: LiveMessage, rights: ChannelRights) -> asyncio.Future[int]:
        """Waits for the quota and for room, and then works like `offer`."""
        if fault := _size_fault(message):
            raise RequestRefused("BAD_REQUEST", fault)
        await rights.require(Action.PRODUCE, message.topic, "RedisPublish")
        for pause_s in self._quotas.pauses(
            rights.context.principal, Traffic.PRODUCE, _size(message)
        ):
            await asyncio.sleep(pause_s)
        await self._live.room(message.space)
        return self._publish(message, rights.context)

    def _publish(self, message: LiveMessage, context: RequestContext) -> asyncio.Future[int]:
        context.client.published += 1
        counted: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._live.publish(message, partial(_set_count, counted))
        return counted

    # --- subscribing

    async def check_subscribing(
        self, wanted: Sequence[LiveSubscription], rights: ChannelRights
    ) -> None:
        """Refuses all of the subscriptions if one is not allowed, or if they do not fit."""

        def is_allowed(one: LiveSubscription) -> bool:
            if len(one.pattern) > CHANNEL_BYTES_MAX:
                raise RequestRefused("BAD_REQUEST", _LONG_NAME)
            return rights.may_subscribe(one.pattern, is_glob=one.has_wildcards)

        verdicts = await self._work.run(mapped(is_allowed, wanted))
        for subscription, verdict in zip(wanted, verdicts, strict=True):
            if not verdict:  # `require` checks again with a refreshed catalog.
                is_glob = subscription.has_wildcards
                await rights.require(
                    Action.CONSUME, subscription.pattern, "RedisSubscribe", is_glob=is_glob
                )
        size = sum(await self._work.run(mapped(_memory_of, wanted)))
        if not self._subscribed.fits(rights.context.principal.name, size):
            raise _too_many_subscriptions()

    def subscribe(self, subscription: LiveSubscription, rights: ChannelRights) -> None:
        """Follows `check_subscribing`, and takes effect everywhere when `announced` returns. It
        raises RequestRefused if other connections have used up the memory in between."""
        user = rights.context.principal.name
        size = _memory_of(subscription)
        if not self._subscribed.fits(user, size):
            raise _too_many_subscriptions()
        subscription.options = user
        self._subscribed.add(user, size)
        self._live.subscribe(subscription)

    def unsubscribe(self, subscription: LiveSubscription) -> None:
        if subscription.is_active:
            self._subscribed.add(subscription.options, -_memory_of(subscription))
            self._live.unsubscribe(subscription)

    def delivery_pause_s(self, context: RequestContext) -> float:
        """Returns the time until the subscriber's quota allows a further delivery."""
        if context.authorizer is None:
            return 0.0
        return self._quotas.wait_s(context.principal, Traffic.CONSUME)

    def count_delivery(self, message: LiveMessage, context: RequestContext) -> None:
        context.client.delivered += 1
        if context.authorizer is not None:
            self._quotas.charge(context.principal, Traffic.CONSUME, _size(message))

    # --- listings, which omit what the caller may not describe

    async def channels(self, space: Space, glob: str, rights: ChannelRights) -> list[str]:
        """Returns the channels that have subscribers on any node. Patterns do not count."""
        with AS_REFUSALS:
            return await self._work.run(_visible(await self._counts.topics(space, glob), rights))

    async def subscriber_counts(
        self, space: Space, names: Sequence[str], rights: ChannelRights
    ) -> list[int]:
        with AS_REFUSALS:
            possible = (name for name in names if len(name) <= CHANNEL_BYTES_MAX)
            counts = await self._counts.named(
                space, await self._work.run(_visible(possible, rights))
            )
            return [counts.get(name, 0) for name in names]

    async def pattern_count(self, space: Space, rights: ChannelRights) -> int:
        with AS_REFUSALS:
            patterns = await self._counts.patterns(space)
            return len(await self._work.run(_visible(patterns, rights, is_glob=True)))


_LONG_NAME = f"a channel or a pattern may have {CHANNEL_BYTES_MAX} bytes at most"


def _visible(
    names: Iterable[str], rights: ChannelRights, *, is_glob: bool = False
) -> Steps[list[str]]:
    if rights.context.authorizer is None:
        return list(names)
    found: list[str] = []

    def add(name: str) -> None:
        if rights.has(Action.DESCRIBE, name, is_glob=is_glob):
            found.append(name)

    yield from mapped(add, names)
    return found


def _size(message: LiveMessage) -> int:
    return len(message.topic) + len(message.data)


def _size_fault(message: LiveMessage) -> str:
    if len(message.data) > MESSAGE_BYTES_MAX:
        return f"a message may have {MESSAGE_BYTES_MAX} bytes at most"
    return _LONG_NAME if len(message.topic) > CHANNEL_BYTES_MAX else ""


def _memory_of(subscription: LiveSubscription) -> int:
    per_byte = _BYTES_PER_PATTERN_BYTE if subscription.has_wildcards else 1
    return _SUBSCRIPTION_BYTES + per_byte * len(subscription.pattern)


def _too_many_subscriptions() -> RequestRefused:
    text = f"the subscriptions of a user may take {SUBSCRIPTION_BYTES_MAX} bytes of a node"
    return RequestRefused("QUOTA", text, retriable=False)


def _set_count(counted: asyncio.Future[int], count: int) -> None:
    if not counted.cancelled():
        counted.set_result(count)
