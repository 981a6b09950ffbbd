"""Declares the structures of OpenWire, which are the same in versions 10 to 12.

The fields are in wire order, and `command_codec` derives their encoding from the annotations.
`int` is a Java int. `TYPE` is the byte that identifies a structure.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, ClassVar, dataclass_transform

Byte = Annotated[int, "byte"]
Long = Annotated[int, "long"]
Magic = Annotated[bytes, "magic"]

MAGIC = b"ActiveMQ"
# These stand for a sequence number in RemoveInfo.
NONE_DELIVERED = -1
DELIVERED_UNKNOWN = -2


class AckType(IntEnum):
    DELIVERED = 0
    POISON = 1
    STANDARD = 2
    REDELIVERED = 3
    INDIVIDUAL = 4
    UNMATCHED = 5
    EXPIRED = 6


class TransactionStep(IntEnum):
    """The other steps belong to XA."""

    BEGIN = 0
    COMMIT = 2
    ROLLBACK = 4


class DestinationChange(IntEnum):
    ADD = 0
    REMOVE = 1


@dataclass(frozen=True, slots=True)
class Throwable:
    """Holds the name of a Java class as mere text. Stack traces are never negotiated."""

    class_name: str | None = None
    message: str | None = None


@dataclass_transform(frozen_default=True)
@dataclass(frozen=True)
class Structure:
    """Makes each subclass a frozen dataclass."""

    TYPE: ClassVar[int]

    def __init_subclass__(cls, *, kw_only: bool = False) -> None:
        dataclass(frozen=True, kw_only=kw_only)(cls)


# --- identifiers


class ConnectionId(Structure):
    TYPE = 120
    value: str | None = None


class SessionId(Structure):
    TYPE = 121
    connection: str | None = None
    value: Long = 0


class ConsumerId(Structure):
    TYPE = 122
    connection: str | None = None
    session: Long = 0
    value: Long = 0


class ProducerId(Structure):
    TYPE = 123
    connection: str | None = None
    value: Long = 0
    session: Long = 0


class BrokerId(Structure):
    TYPE = 124
    value: str | None = None


class MessageId(Structure):
    """The client compares the producer and the sequence, and shows `text` if there is one."""

    TYPE = 110
    text: str | None = None
    producer: ProducerId | None = None
    sequence: Long = 0
    broker_sequence: Long = 0


class TransactionId(Structure):
    pass


class LocalTransactionId(TransactionId):
    TYPE = 111
    value: Long = 0
    connection: ConnectionId | None = None


class XaTransactionId(TransactionId):
    TYPE = 112
    format: int = 0
    global_id: bytes | None = None
    branch: bytes | None = None


class WireDestination(Structure):
    name: str | None = None


class WireQueue(WireDestination):
    TYPE = 100


class WireTopic(WireDestination):
    TYPE = 101


class WireTempQueue(WireDestination):
    TYPE = 102


class WireTempTopic(WireDestination):
    TYPE = 103


class NetworkBridgeFilter(Structure):
    TYPE = 91
    broker: BrokerId | None = None
    message_ttl: int = 0
    consumer_ttl: int = 0


# --- connections


class WireFormatInfo(Structure):
    TYPE = 1
    magic: Magic = MAGIC
    version: int = 0
    options: bytes | None = None


class WireCommand(Structure, kw_only=True):
    command_id: int = 0
    wants_response: bool = False


class BrokerInfo(WireCommand):
    TYPE = 2
    broker: BrokerId | None = None
    url: str | None = None
    peers: tuple[BrokerInfo, ...] | None = None
    name: str | None = None
    is_slave: bool = False
    is_master: bool = False
    is_fault_tolerant: bool = False
    is_duplex: bool = False
    is_network: bool = False
    connection_number: Long = 0
    upload_url: str | None = None
    network_properties: str | None = None


class OpenConnection(WireCommand):
    """Is called ConnectionInfo in ActiveMQ."""

    TYPE = 3
    connection: ConnectionId | None = None
    client_id: str | None = None
    password: str | None = None
    user: str | None = None
    broker_path: tuple[BrokerId, ...] | None = None
    is_master_connector: bool = False
    is_manageable: bool = False
    is_client_master: bool = False
    is_fault_tolerant: bool = False
    is_reconnect: bool = False
    client_ip: str | None = None


class SessionInfo(WireCommand):
    TYPE = 4
    session: SessionId | None = None


class KeepAliveInfo(WireCommand):
    TYPE = 10


class ShutdownInfo(WireCommand):
    TYPE = 11


class RemoveInfo(WireCommand):
    TYPE = 12
    target: ConnectionId | SessionId | ConsumerId | ProducerId | None = None
    last_delivered: Long = DELIVERED_UNKNOWN


class ControlCommand(WireCommand):
    TYPE = 14
    command: str | None = None


class FlushCommand(WireCommand):
    TYPE = 15


class AsyncError(WireCommand):
    """Is called ConnectionError in ActiveMQ. It reaches the client's ExceptionListener."""

    TYPE = 16
    exception: Throwable | None = None
    connection: ConnectionId | None = None


class ConnectionControl(WireCommand):
    TYPE = 18
    close: bool = False
    exit: bool = False
    is_fault_tolerant: bool = False
    resume: bool = False
    suspend: bool = False
    connected_brokers: str | None = None
    reconnect_to: str | None = None
    rebalance: bool = False
    token: bytes | None = None


class Response(WireCommand):
    TYPE = 30
    correlation_id: int = 0


class ExceptionResponse(Response):
    TYPE = 31
    exception: Throwable | None = None


# --- destinations and transactions


class DestinationInfo(WireCommand):
    TYPE = 8
    connection: ConnectionId | None = None
    destination: WireDestination | None = None
    change: Byte = DestinationChange.ADD
    timeout_ms: Long = 0
    broker_path: tuple[BrokerId, ...] | None = None


class RemoveSubscriptionInfo(WireCommand):
    TYPE = 9
    connection: ConnectionId | None = None
    name: str | None = None
    client_id: str | None = None


class TransactionCommand(WireCommand):
    """Is called TransactionInfo in ActiveMQ."""

    TYPE = 7
    connection: ConnectionId | None = None
    transaction: TransactionId | None = None
    step: Byte = TransactionStep.BEGIN


# --- producing


class ProducerInfo(WireCommand):
    TYPE = 6
    producer: ProducerId | None = None
    destination: WireDestination | None = None
    broker_path: tuple[BrokerId, ...] | None = None
    dispatch_async: bool = False
    window_bytes: int = 0


class ProducerAck(WireCommand):
    TYPE = 19
    producer: ProducerId | None = None
    size: int = 0


class WireMessage(WireCommand):
    """Has no body itself. `message_codec` reads and writes the same layout by hand."""

    TYPE = 23
    producer: ProducerId | None = None
    destination: WireDestination | None = None
    transaction: TransactionId | None = None
    original_destination: WireDestination | None = None
    message_id: MessageId | None = None
    original_transaction: TransactionId | None = None
    group_id: str | None = None
    group_sequence: int = 0
    correlation_id: str | None = None
    is_persistent: bool = False
    expiration_ms: Long = 0
    priority: Byte = 0
    reply_to: WireDestination | None = None
    timestamp_ms: Long = 0
    jms_type: str | None = None
    content: bytes | None = None
    properties: bytes | None = None
    structure: Structure | None = None
    target_consumer: ConsumerId | None = None
    is_compressed: bool = False
    redeliveries: int = 0
    broker_path: tuple[BrokerId, ...] | None = None
    arrival: Long = 0
    user_id: str | None = None
    came_over_bridge: bool = False
    is_droppable: bool = False
    cluster: tuple[BrokerId, ...] | None = None
    broker_in_ms: Long = 0
    broker_out_ms: Long = 0
    is_first_of_group: bool = False


class BytesMessage(WireMessage):
    TYPE = 24


class MapMessage(WireMessage):
    TYPE = 25


class ObjectMessage(WireMessage):
    TYPE = 26


class StreamMessage(WireMessage):
    TYPE = 27


class TextMessage(WireMessage):
    TYPE = 28


class BlobMessage(WireMessage):
    TYPE = 29
    url: str | None = None
    mime_type: str | None = None
    is_deleted_by_broker: bool = False


# --- consuming


class OpenConsumer(WireCommand):
    """Is called ConsumerInfo in ActiveMQ."""

    TYPE = 5
    consumer: ConsumerId | None = None
    is_browser: bool = False
    destination: WireDestination | None = None
    prefetch: int = 0
    pending_max: int = 0
    dispatch_async: bool = False
    selector: str | None = None
    client_id: str | None = None
    subscription_name: str | None = None
    no_local: bool = False
    is_exclusive: bool = False
    is_retroactive: bool = False
    priority: Byte = 0
    broker_path: tuple[BrokerId, ...] | None = None
    bridge_filter: NetworkBridgeFilter | None = None
    is_network: bool = False
    optimizes_acks: bool = False
    has_no_range_acks: bool = False
    network_path: tuple[ConsumerId, ...] | None = None


class ConsumerControl(WireCommand):
    TYPE = 17
    destination: WireDestination | None = None
    close: bool = False
    consumer: ConsumerId | None = None
    prefetch: int = 0
    flush: bool = False
    start: bool = False
    stop: bool = False


class MessagePull(WireCommand):
    """A timeout of 0 waits without limit, and one of -1 does not wait."""

    TYPE = 20
    consumer: ConsumerId | None = None
    destination: WireDestination | None = None
    timeout_ms: Long = 0
    correlation_id: str | None = None
    message_id: MessageId | None = None


class MessageDispatch(WireCommand):
    """Ends a pull or a browse if it has no message."""

    TYPE = 21
    consumer: ConsumerId | None = None
    destination: WireDestination | None = None
    message: WireMessage | None = None
    redeliveries: int = 0


class MessageAck(WireCommand):
    TYPE = 22
    destination: WireDestination | None = None
    transaction: TransactionId | None = None
    consumer: ConsumerId | None = None
    ack_type: Byte = AckType.STANDARD
    first: MessageId | None = None
    last: MessageId | None = None
    count: int = 0
    poison_cause: Throwable | None = None


_NAMES = {
    OpenConnection: "ConnectionInfo",
    OpenConsumer: "ConsumerInfo",
    TransactionCommand: "TransactionInfo",
    AsyncError: "ConnectionError",
}


def name_of(structure: Structure) -> str:
    """Returns ActiveMQ's name of a command, for errors and metrics."""
    return _NAMES.get(type(structure), type(structure).__name__)
