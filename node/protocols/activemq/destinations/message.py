"""Defines a message as all adapters of the model see it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

from node.base.filters.java_values import PropertyValue
from node.protocols.activemq.destinations.destination import Destination, ExchangeAddress
from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.records_pb2 import Record

DEFAULT_PRIORITY = 4


class BodyType(IntEnum):
    """Lists the message types of JMS. The values are stored."""

    NONE = 0
    TEXT = 1  # The body is UTF-8.
    BYTES = 2
    # These three bodies are in the encoding of OpenWire.
    MAP = 3
    STREAM = 4
    OBJECT = 5


class Nested(bytes):
    """Holds a list or map property in OpenWire's encoding, beginning with its type code."""

    __slots__ = ()


@dataclass(slots=True)
class Message:
    """Holds a message to send, or one that is delivered. Receivers must not modify it.

    Scheduling (`AMQ_SCHEDULED_*`) is requested with properties, as numbers or as text.
    """

    # On delivery, this is the queue or topic that holds the message, and never a pattern.
    destination: Destination
    body: bytes | None = None
    body_type: BodyType = BodyType.BYTES
    properties: dict[str, PropertyValue] = field(default_factory=dict)
    # The sender must give a unique id. A record of another protocol gets a stable one on delivery.
    message_id: str = ""
    correlation_id: str | None = None
    reply_to: Destination | None = None
    type: str | None = None
    priority: int = DEFAULT_PRIORITY
    is_persistent: bool = True
    timestamp_ms: int = 0  # 0 means none
    expires_at_ms: int = 0  # 0 means never
    group_id: str | None = None
    group_sequence: int = 0
    user_id: str | None = None
    # The model sets this for dead letters, and for composite and virtual destinations.
    original_destination: Destination | None = None
    # An adapter gets these bytes back unchanged. Any producer may have written them.
    extra: bytes = b""
    new_queue: QueueConfig | None = None  # the settings of a queue that this send creates
    received_at_ms: int = 0  # The time to live in those settings begins then.
    # STOMP's `expiration` is a time to live in RabbitMQ, but in ActiveMQ it may mean anything.
    rabbitmq_expires_at_ms: int = 0
    exchange: ExchangeAddress | None = None  # If it exists, it replaces the destination.
    ignored: tuple[str, ...] = ()  # the settings that the adapter could not apply
    record: Record | None = field(default=None, compare=False, repr=False)  # of a delivery
