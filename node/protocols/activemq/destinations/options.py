"""Defines what an adapter states when it subscribes, and how it receives messages."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from node.protocols.activemq.destinations.destination import Destination
from node.protocols.activemq.destinations.errors import DestinationError
from node.protocols.activemq.destinations.message import Message
from quorumq.v1.queues_pb2 import QueueConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscribeOptions:
    """Describes a consumer. The destination may be a pattern or a composite."""

    destination: Destination
    name: str = ""  # as operators see it
    selector: str = ""
    # This limits the unacknowledged messages. With None, only `Receiver.room` does.
    prefetch: int | None = None
    is_auto_ack: bool = False  # Each message is acknowledged as it is delivered.
    is_exclusive: bool = False  # One such consumer gets all messages, and the others stand by.
    priority: int = 0
    # A topic's messages are left out if their id begins with the connection's id and a colon.
    is_no_local: bool = False
    durable_name: str = ""  # needs a client id
    new_queue: QueueConfig | None = None  # the settings of a queue that it creates
    is_browser: bool = False  # Its messages need no acknowledgement, but count for `prefetch`.


class Receiver(Protocol):
    """Represents a consumer in its adapter. Its methods must not call the model back."""

    def room(self) -> int:
        """Returns how many messages it accepts now, which is 0 while its socket is full.

        After this has grown, the adapter calls `Subscription.wake`.
        """

    def deliver(self, message: Message, tag: int, redeliveries: int) -> None:
        """Takes a message. Tags rise, fit into 63 bits, and differ between connections."""

    def browsed(self) -> None:
        """Learns that a browser has received its last message."""

    def ended(self, error: DestinationError) -> None:
        """Learns that deliveries have stopped, because of a deletion, damage or a lost right."""
