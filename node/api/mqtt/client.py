"""Serves the session of one MQTT connection, from its claim of the client id to its end.

The adapter calls `MqttClient` for each packet. A *claim* is the exclusive right to a client id in
the cluster; a connection that has lost it must neither publish nor deliver.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import islice
from typing import Any

from cluster.tasks import TaskGroupClosing
from node.api.access.admission import AS_REFUSALS, Admission
from node.api.access.authors import authorship_of
from node.api.admin.connections.model import ConsumerState
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import AuthMethod, Principal
from node.api.context import RequestContext
from node.api.mqtt.access import MqttAccess
from node.api.mqtt.deliveries import OWN_IDS, DeliveryQueue
from node.api.mqtt.duplicates import DuplicateFilter
from node.api.mqtt.model import ConnectRequest, Delivery, MqttMessage, Receiver, SubscribeRequest
from node.api.mqtt.parts import MqttParts
from node.api.mqtt.subscriptions import Subscriptions
from node.base.filters.topic_filters import SHARE_PREFIX
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.owners.lease import Claim, Loss
from node.messaging.mqtt.publisher import MqttPublisher
from node.messaging.mqtt.routing.shares import share_name
from node.messaging.mqtt.routing.subscriptions import ChangeFence
from node.messaging.mqtt.sessions.names import session_key
from node.messaging.mqtt.sessions.service import ROOT_OWNER
from node.messaging.mqtt.sessions.session import PersistentSession
from node.messaging.mqtt.wills import stored_will
from quorumq.v1.connections_pb2 import CONSUMER_KIND_PUSH

LISTED_SUBSCRIPTIONS_MAX = 1_000
_MANY_FILTERS = 50


def _refusal(loss: Loss) -> RequestRefused:
    if loss is Loss.TAKEN_OVER:
        return RequestRefused("SESSION_REPLACED", "another connection has the same client id")
    return RequestRefused("NO_LEADER", "this node has lost contact with the cluster")


def _check_held(claim: Claim) -> None:
    """A command that has begun cannot be deferred, so a lease that is in doubt ends it."""
    if not claim.is_held:
        raise _refusal(claim.loss)


def _owner(principal: Principal) -> str:
    return ROOT_OWNER if principal.method is AuthMethod.ROOT_TOKEN else principal.restricted_name


class _SessionOutput:
    """Implements `SessionReceiver`."""

    def __init__(self, deliveries: DeliveryQueue, access: MqttAccess, receiver: Receiver) -> None:
        self.room = deliveries.room
        self.pubrel = deliveries.add_release
        self.lost = receiver.lose
        self.release_live = deliveries.release_live
        self._deliveries = deliveries
        self._access = access
        self._queue = session_key(access.namespace, access.client_id)

    def deliver(self, message: MqttMessage, packet_id: int, is_duplicate: bool) -> bool:
        """Checks the right, because it may have changed since the subscription was made."""
        if is_allowed := self._access.may_receive(message.topic, self._queue):
            self._deliveries.add_stored(Delivery(message, packet_id, is_duplicate))
        return is_allowed


class MqttClient:
    """Comes from `MqttApi.connect`, and must be closed. Its methods raise RequestRefused.

    One coroutine of it runs at a time, and no message is published meanwhile.
    """

    _claim: Claim
    _subscriptions: Subscriptions

    def __init__(
        self, parts: MqttParts, access: MqttAccess, request: ConnectRequest, receiver: Receiver
    ) -> None:
        self.client_id = request.client_id
        self.expiry_s = request.expiry_s
        self.is_present = False
        self._parts = parts
        self._access = access
        self._receiver = receiver
        self._will_delay_s = request.will.delay_s if request.will else 0
        self._deliveries = DeliveryQueue(receiver, access, request.receive_max, parts)
        self._session: PersistentSession | None = None
        self._counts = parts.system.counts
        self._is_counted = False

    async def open(self, request: ConnectRequest) -> None:
        parts = self._parts
        self._claim = await self._claim_id(request)
        self._subscriptions = self._new_subscriptions()
        try:
            if not request.is_anonymous:
                await self._open_session(request.clean_start)
            self.check_held()
        except BaseException:
            # A task of its own closes what was opened, because this one may have been cancelled.
            self.withdraw_will()
            self._stop()
            with suppress(TaskGroupClosing):
                parts.tasks.start(self.close(), name="mqtt refused")
            raise
        self._deliveries.on_room = self._on_room
        self._counts.connects += 1
        self._is_counted = True
        self._counts.clients += 1
        if self._session is not None:
            self._counts.persistent_clients += 1

    async def _claim_id(self, request: ConnectRequest) -> Claim:
        owners = self._parts.owners
        lose = self._receiver.lose

        def on_lost(loss: Loss) -> None:
            lose(_refusal(loss))

        if request.is_anonymous:
            return await owners.hold(self.client_id, on_lost)
        will = request.will
        principal = self._access.context.principal
        return await owners.claim(
            self._access.namespace,
            self.client_id,
            on_lost,
            clean_start=request.clean_start,
            will=stored_will(will.message, will.ttl_ms, authorship_of(principal)) if will else b"",
            will_delay_ms=min(self._will_delay_s, self.expiry_s) * 1000,
            owner=_owner(principal),
        )

    async def _open_session(self, clean_start: bool) -> None:
        parts = self._parts
        access = self._access
        deliveries = self._deliveries
        session = await parts.sessions.open(
            access.namespace,
            self.client_id,
            _SessionOutput(deliveries, access, self._receiver),
            epoch=self._claim.epoch,
            clean_start=clean_start,
            expiry_s=self.expiry_s,
            user=access.context.principal.name,
            owner=_owner(access.context.principal),
        )
        self._session = session
        if session is not None:
            self.is_present = session.is_present
            deliveries.defer_live = session.window.defer_live
            self._subscriptions = self._new_subscriptions()
            await self._subscriptions.resume()
            session.start()

    def _new_subscriptions(self) -> Subscriptions:
        session = self._session
        lose = self._receiver.lose
        unclean_epoch = 0 if session is None else session.unclean_epoch
        fence = ChangeFence(partial(_check_held, self._claim), unclean_epoch)
        return Subscriptions(self._parts, self._access, self._deliveries, session, fence, lose)

    def renew(self, context: RequestContext) -> None:
        """Continues with newer credentials of the same user."""
        self._access.renew(context)

    def defers(self, resume: Callable[[], None]) -> bool:
        """Returns True if input has to wait, because the client id may have been lost during a
        pause of the process. Either `resume` or the receiver's `lose` is called later."""
        return self._claim.lease.defers(resume)

    def check_held(self) -> None:
        _check_held(self._claim)

    # --- messages from the client

    @cached_property
    def _publisher(self) -> MqttPublisher:
        """The first message creates the publisher, so that a mere subscriber needs less memory."""
        principal = self._access.context.principal
        return MqttPublisher(
            self._parts.router,
            self._access.namespace,
            user=principal.restricted_name,
            sent=self._access.context.client.net_published,
            author=_owner(principal),
            on_stored=self._access.charge_copies if principal.restricted_name else None,
        )

    @cached_property
    def duplicates(self) -> DuplicateFilter:
        return DuplicateFilter(self._publisher, self._session)

    def admit_quickly(self, message: MqttMessage) -> bool:
        """Checks the right, the quota and the memory. After False, the caller awaits `admit`."""
        return self._publisher.has_room_at(message.qos) and self._access.admit_quickly(message)

    async def admit(self, message: MqttMessage) -> bool:
        """Returns False for a message that is to be acknowledged without being published."""
        is_wanted = await self._access.admit(message)
        await self._publisher.room_at(message.qos)
        return is_wanted

    def publish(
        self, message: MqttMessage, packet_id: int, is_duplicate: bool
    ) -> asyncio.Future[Any] | None:
        """Returns what the acknowledgement has to wait for, if anything."""
        _check_held(self._claim)
        self._access.context.client.published += 1
        self._counts.received_messages += 1
        if message.qos == 2:
            return self.duplicates.publish(message, packet_id, is_duplicate)
        result = self._publisher.publish(message)
        return None if result.done() and result.exception() is None else result

    # --- subscriptions

    @property
    def has_many_stored_filters(self) -> bool:
        """Each `subscribe` stores them all again, so the caller should combine its requests."""
        return self._session is not None and len(self._subscriptions.by_filter) >= _MANY_FILTERS

    def listen_early(self, requests: Sequence[SubscribeRequest]) -> None:
        """Starts live delivery ahead of the `subscribe` that follows, where possible, so that a
        message which reaches this node right after the request is not missed."""
        self._subscriptions.listen_early(requests)

    async def subscribe(self, requests: Sequence[SubscribeRequest]) -> list[int | RequestRefused]:
        """Returns the granted QoS or the refusal of each, when they apply on all nodes."""
        await self._flush()
        return await self._subscriptions.add(requests)

    async def unsubscribe(self, filters: Sequence[str]) -> list[bool]:
        """Returns whether each subscription existed."""
        await self._flush()
        return await self._subscriptions.remove(filters)

    async def _flush(self) -> None:
        """Waits for the client's earlier messages, which its earlier subscriptions must route."""
        if "_publisher" in self.__dict__:  # Reading the cached property would create it.
            await self._publisher.drain()
        self.check_held()

    # --- messages to the client

    def next_delivery(self, now_ms: int) -> Delivery | None:
        if not self._claim.is_held:
            self.defers(self._receiver.wake)
            return None
        delivery = self._deliveries.take(now_ms)
        if delivery is not None and delivery.message is not None:
            self._access.context.client.delivered += 1
            self._counts.sent_messages += 1
            self._access.charge_delivery(delivery.message)
        return delivery

    def acknowledge(self, packet_id: int) -> None:
        """Handles PUBACK, or a PUBREC that reports an error."""
        self._deliveries.settle(packet_id)
        if self._session is not None and packet_id not in OWN_IDS:
            self._session.window.settle(packet_id)

    def mark_received(self, packet_id: int) -> bool:
        """Handles PUBREC, and returns whether the id is known. PUBREL follows as a delivery."""
        if packet_id not in OWN_IDS:
            return self._session is not None and self._session.window.pubrec(packet_id)
        if is_known := packet_id in self._deliveries.in_flight:
            self._deliveries.add_release(packet_id)
        return is_known

    def complete(self, packet_id: int) -> None:
        """Handles PUBCOMP."""
        self._deliveries.settle(packet_id)
        if self._session is not None and packet_id not in OWN_IDS:
            self._session.window.pubcomp(packet_id)

    def _on_room(self) -> None:
        if self._session is not None:
            self._session.window.wake()
        for member in self._subscriptions.members():
            member.wake()

    # --- what operators see

    @property
    def held_messages(self) -> int:
        return len(self._deliveries.in_flight)

    def wait_reason(self) -> str:
        """Returns why messages do not reach the client, or an empty string."""
        if self._deliveries.is_window_full:
            return f"its window of {self.held_messages} unacknowledged messages is full"
        if self._deliveries.is_reading_retained:
            return "the retained messages of a new subscription are being read"
        if self._access.is_denying or self._subscriptions.withheld_shares:
            return "its user lacks the right to messages that it has subscribed to"
        return "" if self._session is None else self._session.window.wait_reason()

    def consumers(self) -> Iterator[ConsumerState]:
        """Yields a consumer for each subscription, named after its filter."""
        session_queue = "" if self._session is None else self._session.queue.name
        for topic_filter in islice(self._subscriptions.by_filter, LISTED_SUBSCRIPTIONS_MAX):
            queue = (
                share_name(topic_filter) if topic_filter.startswith(SHARE_PREFIX) else session_queue
            )
            yield ConsumerState(CONSUMER_KIND_PUSH, topic_filter, self._access.namespace, queue)

    # --- closing

    def withdraw_will(self) -> None:
        """Takes effect at once, because a takeover does not wait long for `close`."""
        self._claim.has_will = False

    def _stop(self) -> None:
        if self._is_counted:
            self._is_counted = False
            self._counts.clients -= 1
            if self._session is not None:
                self._counts.persistent_clients -= 1
        if "_publisher" in self.__dict__:
            self._publisher.withdraw()
        self._subscriptions.stop()
        self._deliveries.close()

    async def close(self, *, expiry_s: int | None = None) -> None:
        """`expiry_s` replaces the interval of CONNECT. This never raises."""
        self._stop()
        delay_s = min(self._will_delay_s, self.expiry_s if expiry_s is None else expiry_s)
        is_stored = False
        try:
            if self._session is not None and self._subscriptions.fence.is_unsettled:
                self._session.end(None)  # Without a report, the next connection fences the change.
            else:
                is_stored = self._session is None or await self._session.close(expiry_s)
        finally:
            self._claim.release(
                with_will=True, will_delay_ms=delay_s * 1000, is_abandoned=not is_stored
            )
        for member in list(self._subscriptions.members()):
            await member.leave()


class MqttApi:
    def __init__(self, parts: MqttParts, admission: Admission, usage: NamespaceUsage) -> None:
        self.counts = parts.system.counts
        self._parts = parts
        self._admission = admission
        self._usage = usage

    async def connect(
        self, request: ConnectRequest, receiver: Receiver, context: RequestContext
    ) -> MqttClient:
        """Returns when no other connection has the client id. The context is that of a login."""
        with AS_REFUSALS:
            access = MqttAccess(
                self._admission, self._usage, self._parts.router, context, request.client_id
            )
            request = await access.check_connect(request)
            client = MqttClient(self._parts, access, request, receiver)
            await client.open(request)
            return client
