"""Checks an MQTT mapping."""

from __future__ import annotations

from node.base.rpc.errors import bad_request
from node.messaging.routing.default_exchange import default_exchange_refusal
from node.store.metadata.objects.mqtt_mappings import mapped_filter_fault
from node.store.metadata.topics.names import full_name
from quorumq.v1 import mqtt_pb2 as pb


def check_mapping(mapping: pb.MqttMapping) -> None:
    if fault := mapped_filter_fault(mapping.topic_filter):
        raise bad_request("mapping.topic_filter", fault)
    if mapping.HasField("exchange"):
        if not mapping.exchange:
            raise default_exchange_refusal()
    elif not mapping.topic:
        raise bad_request("mapping.topic", "or exchange is required")
    else:
        full_name(mapping.topic)
    if mapping.kafka_key_hash and (mapping.exchange or mapping.direction == pb.MQTT_DIRECTION_OUT):
        raise bad_request("mapping.kafka_key_hash", "applies only to messages that go into a topic")
    if mapping.qos > 2:
        raise bad_request("mapping.qos", "must be 0, 1 or 2")
    if mapping.direction not in pb.MqttDirection.values():
        raise bad_request("mapping.direction", f"{mapping.direction} is unknown")
