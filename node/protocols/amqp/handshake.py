"""Builds and checks the methods with which a connection is negotiated."""

from __future__ import annotations

from collections.abc import Mapping

from node.api.admin.connections.calls import client_text
from node.protocols.amqp import methods as m
from node.protocols.amqp.errors import not_allowed
from node.protocols.amqp.options import CHANNELS_MAX, FRAME_BYTES_MAX, FRAME_BYTES_MIN, HEARTBEAT_S
from node.protocols.connection.server import ServerParts

PRODUCT = "quorumq"
# Clients compare the server's version with RabbitMQ's. This release is the parity tests' reference.
RABBITMQ_VERSION = "4.2.5"
CAPABILITIES = (
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
)
TUNE = m.ConnectionTune(channel_max=CHANNELS_MAX, frame_max=FRAME_BYTES_MAX, heartbeat=HEARTBEAT_S)


def start_method(node: ServerParts, mechanisms: list[str]) -> m.ConnectionStart:
    properties = {
        "product": PRODUCT,
        "version": RABBITMQ_VERSION,
        "product_version": node.version,
        "information": f"{PRODUCT} {node.version}, compatible with RabbitMQ {RABBITMQ_VERSION}",
        "platform": "Python",
        "cluster_name": node.cluster_id(),
        "capabilities": dict.fromkeys(CAPABILITIES, True),
    }
    return m.ConnectionStart(
        version_minor=9,
        server_properties=properties,
        mechanisms=" ".join(mechanisms).encode(),
        locales=b"en_US",
    )


def capabilities_of(method: m.ConnectionStartOk) -> frozenset[str]:
    announced = method.client_properties.get("capabilities")
    if not isinstance(announced, Mapping):
        return frozenset()
    return frozenset(name for name in CAPABILITIES if announced.get(name) is True)


def client_of(method: m.ConnectionStartOk) -> tuple[str, str]:
    """Returns the name that the application has given its connection, and its library."""

    def text(name: str) -> str:
        value = method.client_properties.get(name)
        value = value.decode(errors="replace") if isinstance(value, bytes) else value
        return client_text(value) if isinstance(value, str) else ""

    return text("connection_name"), f"{text('product')} {text('version')}".strip()


def check_tuning(method: m.ConnectionTuneOk) -> None:
    """Raises AmqpError unless the client's limits are within the server's. 0 means no limit."""
    for name, value, least, most in (
        ("frame_max", method.frame_max, FRAME_BYTES_MIN, FRAME_BYTES_MAX),
        ("channel_max", method.channel_max, 1, CHANNELS_MAX),
    ):
        negotiated = f"negotiated {name} = {value or '0 (no limit)'}"
        if not 0 < value <= most:
            raise not_allowed(f"{negotiated} is higher than the maximum allowed value ({most})")
        if value < least:
            raise not_allowed(f"{negotiated} is lower than the minimum allowed value ({least})")
