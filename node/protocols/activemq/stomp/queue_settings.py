"""Reads the headers with which RabbitMQ's clients give the settings of a queue to create."""

from __future__ import annotations

from node.api.destinations.calls import check_config
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.stomp.frames import Frame, StompError
from quorumq.v1.queues_pb2 import QueueConfig

_NUMBERS = {
    "x-expires": "idle_expiry_ms",
    "x-message-ttl": "message_ttl_ms",
    "x-max-length": "length_max",
    "x-max-length-bytes": "length_bytes_max",
}
_NAMES = {
    "x-dead-letter-exchange": "dead_letter_exchange",
    "x-dead-letter-routing-key": "dead_letter_routing_key",
}
_FIELDS = {**_NUMBERS, **_NAMES, "auto-delete": "auto_delete"}


def queue_settings(frame: Frame) -> QueueConfig | None:
    """Returns None if the frame has no such header. Raises StompError."""
    headers = frame.headers
    if _FIELDS.keys().isdisjoint(headers):
        return None
    config = QueueConfig(auto_delete=frame.flag("auto-delete"))
    for header, field in _NUMBERS.items():
        if (number := frame.number(header, 0)) < 0:
            raise StompError(f"{header} must not be negative")
        if header in headers:
            setattr(config, field, number)
    for header, field in _NAMES.items():
        if header in headers:
            setattr(config, field, headers[header])
    try:
        check_config(config)
    except RequestRefused as refused:
        text = refused.error.message
        for header, field in _FIELDS.items():
            text = text.replace(f"config.{field}:", header)
        raise StompError(text) from None
    return config
