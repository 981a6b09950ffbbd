"""Converts a will to the bytes that its client's claim stores, and publishes it from them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from hashlib import sha256

from node.messaging.mqtt.message import MqttMessage, message_of, record_of
from node.messaging.mqtt.owners.duties import DueWill
from node.messaging.mqtt.publisher import MqttPublisher, MqttRouter
from quorumq.v1.records_pb2 import Record

# This raises RequestRefused unless the will's author may publish the message now.
AdmitWill = Callable[[MqttRouter, DueWill, MqttMessage], Awaitable[None]]


def stored_will(message: MqttMessage, ttl_ms: int, authorship: bytes) -> bytes:
    record = record_of(message)
    if ttl_ms:
        record.ttl_ms = ttl_ms
    return record.SerializeToString() + authorship


async def publish_will(
    router: MqttRouter, now_ms: Callable[[], int], admit: AdmitWill, will: DueWill
) -> None:
    """A repeat stores no second copy. It reaches connected clients again only at QoS 1, because
    QoS 0 and 2 both mean at most once."""
    record = Record.FromString(will.data)
    message = message_of(record)._replace(expires_at_ms=record.ttl_ms and now_ms() + record.ttl_ms)
    await admit(router, will, message)
    dedup_id = f"will-{will.epoch}-{sha256(will.client_id.encode()).hexdigest()[:32]}"
    publisher = MqttPublisher(router, will.namespace, author=will.owner)
    try:
        if will.is_repeat and message.qos != 1:
            await publisher.store(message, dedup_id=dedup_id)
        else:
            await publisher.publish(message, dedup_id=dedup_id)
    finally:
        publisher.withdraw()  # If this term ends, the next leader publishes the will.
