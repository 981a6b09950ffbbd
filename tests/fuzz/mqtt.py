"""Fuzzes MQTT: the packet parser, a connection, and the delivery of any producer's record."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Sequence
from logging.handlers import BufferingHandler
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

from google.protobuf.message import DecodeError

from cluster.cluster_time import ClusterTime
from jepsen.clients import mqtt_packets as p
from node.api.access.ticket import Ticket
from node.api.auth.options import AuthMode
from node.api.context import RequestContext
from node.api.mqtt.model import ConnectRequest, Delivery, Receiver, SubscribeRequest
from node.api.mqtt.system_topics import MqttCounts
from node.base.config import NodeConfig
from node.base.counters import NodeCounters
from node.messaging.mqtt.message import MqttMessage, is_topic_name, message_of, record_of
from node.protocols.connection.listener import Port
from node.protocols.connection.registry import ConnectionRegistry
from node.protocols.connection.server import ServerParts
from node.protocols.mqtt.encoder import Encoder
from node.protocols.mqtt.packets import Packet
from node.protocols.mqtt.parser import PacketParser
from node.protocols.mqtt.reasons import MqttError
from node.protocols.mqtt.server import MqttServer
from quorumq.v1.records_pb2 import Record
from tests.fuzz.target import FuzzTarget
from tests.simulation.loop import SimClock, run_simulation
from tests.simulation.mqtt.client import MqttClient

_CONFIG = NodeConfig(node_id=1, data_dir=Path("unused"))
_WORDS = (b"\x00\x04MQTT", b"$share/", b"/#", b"\xff\xff\xff\x7f", b"\x26\0\0\0\0", b"reply-to")
_OF_MESSAGE: dict[str, Any] = {
    **{"payload_format": 1, "message_expiry": 9, "content_type": "c", "response_topic": "r"},
    **{"correlation_data": b"\xff", "user_properties": [("a", "1"), ("", "2")]},
}


def _parse_all(pieces: list[bytes]) -> tuple[list[Packet], str]:
    """Returns the packets, and the error that ended them."""
    parser, packets = PacketParser(), list[Packet]()
    try:
        for piece in pieces:
            parser.feed(piece)
            while (packet := parser.next_packet()) is not None:
                packets.append(packet)
    except MqttError as error:
        return packets, str(error)
    return packets, ""


def check_packets(data: bytes) -> bool:
    """Requires the same packets whatever the read boundaries."""
    packets, error = _parse_all([data])
    assert _parse_all([data[at : at + 3] for at in range(0, len(data), 3)]) == (packets, error)
    return not error


class _Echo:
    """Stands for the API and for a session, since a broker starts too slowly.

    It accepts everything, and returns each message to its publisher through a record.
    """

    is_present, held_messages = False, 0
    has_many_stored_filters = True

    def __init__(self) -> None:
        self.duplicates = self
        self.open_sessions = 0
        self.counts = MqttCounts()
        self.changed_messages = list[MqttMessage]()
        self._waiting: deque[MqttMessage] = deque()

    async def connect(self, request: ConnectRequest, receiver: Receiver, _context: object) -> _Echo:
        self.client_id, self.expiry_s, self._wake = (
            request.client_id,
            request.expiry_s,
            receiver.wake,
        )
        self.open_sessions += 1
        return self

    async def close(self, **_: object) -> None:
        self.open_sessions -= 1

    def publish(self, message: MqttMessage, *_: object) -> asyncio.Future[bool]:
        self._waiting.append(message_of(record_of(message)))
        if self._waiting[-1] != message:
            self.changed_messages.append(message)
        self._wake()
        return self.release()

    def release(self, *_: object) -> asyncio.Future[bool]:
        loop = asyncio.get_running_loop()
        loop.call_later(0.001, (result := loop.create_future()).set_result, True)
        return result

    def next_delivery(self, _now_ms: int) -> Delivery | None:
        return Delivery(self._waiting.popleft(), 1) if self._waiting else None

    async def subscribe(self, requests: Sequence[SubscribeRequest]) -> list[int]:
        return [one.qos for one in requests]

    async def unsubscribe(self, filters: Sequence[str]) -> list[bool]:
        return [True for _ in filters]

    def admit_quickly(self, _message: object) -> bool:
        return True

    def is_repeat(self, *_: object) -> bool:
        return False

    def storing(self, *_: object) -> None:
        pass

    check_held = listen_early = renew = acknowledge = mark_received = complete = storing
    withdraw_will = storing
    defers = is_repeat


async def _anyone(operation: str, context: RequestContext) -> Ticket:
    return Ticket(operation, context)


async def _challenge(_exchange: object) -> bytes:
    return b"challenge"


def check_connection(data: bytes) -> bool:
    """Requires well-formed output, no failure with a bug, and nothing left after the client."""

    async def run(_random: Random) -> bool:
        failures, echo = list[BaseException](), _Echo()
        callers = SimpleNamespace(auth_mode=AuthMode.DISABLED, connect=_anyone)
        callers.challenge = _challenge
        time = ClusterTime(SimClock(), grace_ms=0)
        node = ServerParts(
            config=_CONFIG,
            version="",
            api=cast("Any", SimpleNamespace(callers=callers, mqtt=echo, time=time)),
            counters=NodeCounters(),
            registry=ConnectionRegistry(),
            cluster_id=str,
            wall_ms=int,
            random_bytes=bytes,
            on_failure=lambda _, error: failures.append(error),
        )
        server = MqttServer(node, Port(connections_max=0))
        version = 5 if b"MQTT\x05" in data[:12] else 4
        client = cast("Any", MqttClient)(server, ("10.0.0.1", 1), version=version, auto_ack=False)
        client.write(data)
        await asyncio.sleep(1.0)
        client.drop()
        await client.socket.connection.closed
        await server.tasks.join()
        assert (failures, bugs.buffer, echo.open_sessions, echo.changed_messages) == ([], [], 0, [])
        assert (server.budget.receiving.total, server.budget.sending.total) == (0, 0)
        return bool(client.packets) and not server.counted.errors

    bugs, logger = BufferingHandler(1_000_000), logging.getLogger("node.base.rpc.errors")
    logger.addHandler(bugs)
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)  # The fuzzer disables all levels, which would hide the bugs.
    try:
        return bool(run_simulation(run, seed=1))
    finally:
        logging.disable(disabled)
        logger.removeHandler(bugs)


def check_record(data: bytes) -> bool:
    """Requires that whatever a producer stores becomes a packet that a client can decode."""
    try:
        message = message_of(Record.FromString(data))
    except DecodeError:
        return False
    if not is_topic_name(message.topic):
        return False
    packet = p.take_packet(bytearray(Encoder(True, {}).publish(Delivery(message, 1), 0)), 5)
    assert packet is not None
    assert (packet.topic, packet.payload) == (message.topic, message.payload)
    assert "\0" not in "".join(map("".join, packet.properties.get("user_properties", ())))
    return True


def _connection_seeds() -> list[bytes]:
    packets = [
        p.Packet(
            p.SUBSCRIBE, 1, topic="a/+/#", payload=b"\x02", properties={"subscription_ids": [9]}
        ),
        p.Packet(p.PUBLISH, 2, topic="a", qos=2, properties={"topic_alias": 1, **_OF_MESSAGE}),
        p.Packet(p.PUBREL, 2),
        p.Packet(p.PUBLISH, 3, topic="b", payload=b"x", qos=1, retain=True),
        p.Packet(p.PUBREC, 1, reason=0x80, properties={"reason_string": "no"}),
        p.Packet(p.UNSUBSCRIBE, 4, topic="$share/g/a"),
        p.Packet(p.PINGREQ),
        p.Packet(p.DISCONNECT, reason=4, properties={"session_expiry": 0}),
    ]
    will = p.message("w", b"x", 1, will_delay=1, **_OF_MESSAGE)
    options: dict[str, Any] = {"will": will, "user": "u", "password": "p", "keep_alive_s": 9}
    options |= {"topic_alias_max": 1, "packet_size_max": 200, "receive_max": 2}
    plain: dict[str, Any] = {"auth_method": "PLAIN", "auth_data": b"\0u\0p"}
    return [
        *(
            p.encode_connect("c", version=version, **options)
            + b"".join(p.encode(one, version) for one in packets)
            for version in (4, 5)
        ),
        p.encode_connect("", **plain) + p.encode(p.Packet(p.AUTH, 0, 0x19, properties=plain), 5),
    ]


def _record_seeds() -> list[bytes]:
    full = MqttMessage(
        "a/b", b"x", 2, True, "c", 9, 1, "t", "r", b"\xff", (("a", "1"), ("", "")), (7,)
    )
    foreign = Record(
        key=b"k", headers=[{"name": "n", "value": bytes(8), "type": "HEADER_TYPE_DOUBLE"}]
    )
    return [record_of(full).SerializeToString(), foreign.SerializeToString()]


PACKETS = FuzzTarget(check_packets, _connection_seeds, words=_WORDS)
CONNECTION = FuzzTarget(check_connection, _connection_seeds, words=_WORDS)
RECORD = FuzzTarget(check_record, _record_seeds, words=_WORDS, is_protobuf=True)
