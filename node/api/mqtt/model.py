"""Defines what the MQTT adapter and the broker exchange."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.message import USER_PROPERTIES_MAX, MqttMessage
from node.messaging.mqtt.sessions.service import NEVER_EXPIRES

__all__ = [
    "CLIENT_ID_BYTES_MAX",
    "NEVER_EXPIRES",
    "USER_PROPERTIES_MAX",
    "ConnectRequest",
    "Delivery",
    "MqttMessage",
    "Receiver",
    "SubscribeRequest",
    "Will",
]

CLIENT_ID_BYTES_MAX = 512


class Will(NamedTuple):
    message: MqttMessage
    delay_s: int = 0
    ttl_ms: int = 0  # This counts from the publication. 0 means that it never expires.


class ConnectRequest(NamedTuple):
    client_id: str
    clean_start: bool = True
    expiry_s: int = 0  # With 0, the session ends with its connection.
    receive_max: int = 65_535  # This bounds the unacknowledged deliveries.
    will: Will | None = None
    is_id_secret: bool = False  # The broker has generated the client id, and does not tell it.

    @property
    def is_anonymous(self) -> bool:
        """Whether nothing outlasts the connection, and no other client can take it over."""
        return self.is_id_secret and self.will is None and not self.expiry_s


class SubscribeRequest(NamedTuple):
    filter: str
    qos: int = 0
    no_local: bool = False
    retain_as_published: bool = False
    retain_handling: int = 0  # Retained messages are sent always (0), if it is new (1), or never.
    identifier: int = 0


class Delivery(NamedTuple):
    """Stands for a PUBLISH packet, or for a PUBREL if it has no message."""

    message: MqttMessage | None
    packet_id: int = 0
    is_duplicate: bool = False


class Receiver(Protocol):
    """Describes a connection to its session. No method calls back into the session."""

    @property
    def is_writable(self) -> bool:
        """After False, the connection asks for its next delivery as soon as it can send one."""

    def wake(self) -> None:
        """Reports that `MqttClient.next_delivery` may have something to return."""

    def lose(self, why: RequestRefused) -> None:
        """Stops all input and deliveries at once, because the session is no longer served here."""
