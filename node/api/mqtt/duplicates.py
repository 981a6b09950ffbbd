"""Publishes each QoS 2 message of a connection once, however often the client repeats it.

A packet id identifies a message from its PUBLISH until the client releases it with PUBREL.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

from node.api.mqtt.model import MqttMessage
from node.messaging.mqtt.publisher import MqttPublisher
from node.messaging.mqtt.sessions.session import PersistentSession


class DuplicateFilter:
    """A persistent session stores the packet ids of QoS 2. Without one, they are kept here."""

    def __init__(self, publisher: MqttPublisher, session: PersistentSession | None) -> None:
        self._publisher = publisher
        self._session = session
        self._storing: dict[int, asyncio.Future[Any]] = {}  # by packet id
        self._unreleased = 0  # This has a bit for each packet id, so it takes 8 KiB at most.

    def is_repeat(self, packet_id: int, is_duplicate: bool) -> bool:
        """Returns whether the message has been accepted before.

        A repeat needs no admission. After a refusal the client would not release its packet id, and
        its next message with that id would be taken for another repeat.
        """
        if packet_id in self._storing:
            return True
        if self._session is None:
            return bool(self._unreleased >> packet_id & 1)
        return self._session.inbox.has_received(packet_id, is_duplicate)

    def publish(
        self, message: MqttMessage, packet_id: int, is_duplicate: bool
    ) -> asyncio.Future[Any] | None:
        """Returns what PUBREC has to wait for, if anything."""
        if (earlier := self._storing.get(packet_id)) is not None:
            return earlier
        if (session := self._session) is None:
            if self._unreleased >> packet_id & 1:
                return None
            result = self._publisher.publish(message)
        elif session.inbox.has_received(packet_id, is_duplicate):
            return session.inbox.receive(packet_id, ())
        else:
            result = self._publisher.publish(
                message, store=partial(session.inbox.receive, packet_id)
            )
        self._storing[packet_id] = result
        result.add_done_callback(partial(self._stored, packet_id))
        return result

    def _stored(self, packet_id: int, result: asyncio.Future[int]) -> None:
        del self._storing[packet_id]
        if self._session is None and not result.cancelled() and result.exception() is None:
            self._unreleased |= 1 << packet_id

    def storing(self, packet_id: int) -> asyncio.Future[Any] | None:
        """Returns what `release` has to wait for, if the client has not waited for PUBREC."""
        return self._storing.get(packet_id)

    def release(self, packet_id: int) -> asyncio.Future[bool]:
        """Frees the packet id for another message. The result is whether it was in use."""
        if self._session is not None:
            return self._session.inbox.release(packet_id)
        result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        result.set_result(bool(self._unreleased >> packet_id & 1))
        self._unreleased &= ~(1 << packet_id)
        return result
