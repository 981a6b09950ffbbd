"""Publishes MQTT messages completely: first their stored copies, and then to connected clients.

In this order, a new subscriber either finds a retained message or receives it live, and no client
sees a message that its publisher will be told to send again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from node.messaging.live.model import LiveMessage, Space, SpaceKind
from node.messaging.live.service import LiveFanOut
from node.messaging.mqtt.message import MqttMessage, message_of, record_of
from node.messaging.mqtt.routing.publishing import MessagePublisher, Store
from quorumq.v1.records_pb2 import Record

_ROOM_POLL_S = 0.005


def live_space(namespace: str, qos: int) -> Space:
    return Space(SpaceKind.MQTT_QOS_1_2 if qos else SpaceKind.MQTT_QOS_0, namespace)


def live_message(live: LiveMessage) -> MqttMessage:
    """Parses the message once for all subscribers of a node."""
    if live.derived is None:
        live.derived = message_of(Record.FromString(live.data))
        live.spent_us += live.derived.conversion_us
    message: MqttMessage = live.derived
    return message


class _Publication(NamedTuple):
    stored: asyncio.Future[int]
    live: LiveMessage
    result: asyncio.Future[None]


class MqttPublisher:
    """Keeps the order of one caller's messages. It checks no rights, and needs no closing."""

    def __init__(
        self,
        copies: MessagePublisher,
        live: LiveFanOut,
        namespace: str,
        on_stored: Callable[[MqttMessage, int], None] | None = None,
    ) -> None:
        """`on_stored` learns the number of stored copies of each message."""
        self._on_stored = on_stored
        self._copies = copies
        self._live = live
        self._spaces = live_space(namespace, 0), live_space(namespace, 1)
        self._storing: deque[_Publication] = deque()
        self._awaits_room = False

    def has_room(self, qos: int) -> bool:
        return self._copies.has_room and self._live.has_room(self._spaces[qos > 0])

    async def room(self, qos: int) -> None:
        await self._copies.room()
        await self._live.room(self._spaces[qos > 0])

    def publish(
        self, message: MqttMessage, *, dedup_id: str = "", store: Store | None = None
    ) -> asyncio.Future[None]:
        """Takes the arguments of `MessagePublisher.publish`. Above QoS 0, the result also waits
        until the other nodes have the message, so that it survives this one."""
        stored = self._copies.publish(message, dedup_id=dedup_id, store=store)
        result: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Many messages can be stored at once, so each is serialized in its publisher's turn.
        data = record_of(message).SerializeToString()
        live = LiveMessage(self._spaces[message.qos > 0], message.topic, data, message)
        self._storing.append(_Publication(stored, live, result))
        if not stored.done():
            stored.add_done_callback(self._fan_out)
        elif len(self._storing) == 1:
            self._fan_out()
        return result

    def withdraw(self) -> None:
        """Gives up the messages that are not stored yet, and refuses further ones."""
        self._copies.withdraw()

    async def flush(self) -> None:
        """Returns when the earlier messages have been stored, or refused."""
        if self._storing:
            await asyncio.wait([self._storing[-1].result])

    def _fan_out(self, _stored: object = None) -> None:
        while self._storing and self._storing[0].stored.done():
            stored, live, result = self._storing[0]
            # Many admitted messages can be stored at once, and a full link would drop them.
            if live.space.kind is SpaceKind.MQTT_QOS_1_2 and not self._live.has_room(live.space):
                if not self._awaits_room:
                    self._awaits_room = True
                    asyncio.get_running_loop().call_later(_ROOM_POLL_S, self._try_again)
                return
            self._storing.popleft()
            if (failure := stored.exception()) is not None:
                _fail(result, failure)
                continue
            copies = stored.result()
            if self._on_stored is not None:
                self._on_stored(live.derived, copies)
            if not copies:
                live.on_unmatched = self._copies.unroutable.in_mqtt
            if live.space.kind is SpaceKind.MQTT_QOS_1_2:
                self._live.publish(live, partial(_succeed, result))
            else:
                self._live.publish(live)
                _succeed(result)

    def _try_again(self) -> None:
        self._awaits_room = False
        self._fan_out()


def _succeed(result: asyncio.Future[None], _count: int = 0) -> None:
    if not result.done():
        result.set_result(None)


def _fail(result: asyncio.Future[None], failure: BaseException) -> None:
    if not result.done():
        result.set_exception(failure)
        result.exception()  # The caller may have gone, which is no reason for a warning.
