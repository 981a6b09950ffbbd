"""Checks a client's PUBLISH or will, and converts it to a message."""

from __future__ import annotations

from node.api.mqtt.model import MqttMessage
from node.base.filters.topic_filters import has_wildcards, name_fault
from node.protocols.mqtt.encoder import TOPIC_ALIASES_MAX
from node.protocols.mqtt.fields import Property
from node.protocols.mqtt.packets import Publish
from node.protocols.mqtt.reasons import MqttError, Reason, protocol_error

_SHORTEST_TTL_MS = 500  # With an interval of 0, a message still reaches those who are waiting.


class TopicAliases:
    """Remembers the aliases that a client has set on one connection."""

    __slots__ = ("_topics",)

    def __init__(self) -> None:
        self._topics: dict[int, str] = {}

    def topic_of(self, packet: Publish) -> str:
        """Raises MqttError."""
        if (alias := packet.properties.get(Property.TOPIC_ALIAS)) is None:
            return packet.topic
        if not 0 < alias <= TOPIC_ALIASES_MAX:
            text = f"the topic alias {alias} is not between 1 and {TOPIC_ALIASES_MAX}"
            raise MqttError(Reason.TOPIC_ALIAS_INVALID, text)
        if packet.topic:
            if fault := name_fault(packet.topic):  # It could be too long to keep.
                raise protocol_error(fault)
            self._topics[alias] = packet.topic
        elif alias not in self._topics:
            raise protocol_error(f"the topic alias {alias} has not been set")
        return self._topics[alias]


def ttl_ms_of(packet: Publish) -> int:
    interval_s: int | None = packet.properties.get(Property.MESSAGE_EXPIRY)
    return 0 if interval_s is None else max(interval_s * 1000, _SHORTEST_TTL_MS)


def message_in(packet: Publish, topic: str, client_id: str, expires_at_ms: int) -> MqttMessage:
    """Raises MqttError. A name that only exceeds a limit is no violation of the protocol."""
    if fault := name_fault(topic):
        is_violation = not topic or has_wildcards(topic)
        raise MqttError(Reason.PROTOCOL_ERROR if is_violation else Reason.TOPIC_NAME_INVALID, fault)
    if not (properties := packet.properties):
        return MqttMessage(topic, packet.payload, packet.qos, packet.retain, client_id)
    response_topic = properties.get(Property.RESPONSE_TOPIC)
    if response_topic is not None and (not response_topic or has_wildcards(response_topic)):
        raise protocol_error("a response topic cannot be empty or contain + or #")
    return MqttMessage(
        topic,
        packet.payload,
        packet.qos,
        packet.retain,
        client_id,
        expires_at_ms,
        properties.get(Property.PAYLOAD_FORMAT),
        properties.get(Property.CONTENT_TYPE),
        response_topic,
        properties.get(Property.CORRELATION_DATA),
        tuple(properties.get(Property.USER_PROPERTY, ())),
    )
