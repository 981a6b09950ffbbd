"""MQTT's sessions, retained messages and mappings. mqtt.proto describes the results."""

from __future__ import annotations

from typing import Literal

from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.arguments import methods_name_arguments
from quorumq.v1 import mqtt_pb2 as pb

MqttDirection = Literal["both", "in", "out"]

MQTT_DIRECTIONS = {
    "both": pb.MQTT_DIRECTION_BOTH,
    "in": pb.MQTT_DIRECTION_IN,
    "out": pb.MQTT_DIRECTION_OUT,
}


@methods_name_arguments
class Mqtt(ServiceCalls):
    """Manages MQTT sessions, retained messages and mappings. It is not an MQTT client.

    It is available as `client.mqtt`. Results and `timeout_ms` work as in `Admin`.
    """

    async def list_sessions(
        self, *, namespace: str = "", prefix: str = "", limit: int | None = None
    ) -> list[pb.MqttSession]:
        """Returns the persistent sessions whose client ids begin with `prefix`."""
        request = pb.ListMqttSessionsRequest(namespace=namespace, prefix=prefix)
        return await self._listed(
            methods.LIST_MQTT_SESSIONS, request, lambda page: page.sessions, limit
        )

    async def describe_session(self, client_id: str, *, namespace: str = "") -> pb.MqttSession:
        """Returns a persistent session with all its subscriptions. Raises NotFound."""
        request = pb.DescribeMqttSessionRequest(namespace=namespace, client_id=client_id)
        return (await self._call(methods.DESCRIBE_MQTT_SESSION, request)).session

    async def delete_session(self, client_id: str, *, namespace: str = "") -> bool:
        """Deletes a persistent session and disconnects its client. Returns whether it existed."""
        request = pb.DeleteMqttSessionRequest(namespace=namespace, client_id=client_id)
        return (await self._call(methods.DELETE_MQTT_SESSION, request)).existed

    async def list_retained(
        self,
        topic_filter: str = "",
        *,
        namespace: str = "",
        payload_bytes_max: int | None = None,
        limit: int | None = None,
    ) -> list[pb.RetainedMessage]:
        """Returns the retained messages that the filter matches, by default all of them."""
        request = pb.ListRetainedMessagesRequest(
            namespace=namespace, topic_filter=topic_filter, payload_bytes_max=payload_bytes_max
        )
        return await self._listed(
            methods.LIST_RETAINED_MESSAGES, request, lambda page: page.messages, limit
        )

    async def delete_retained(
        self, topic_filter: str, *, namespace: str = "", consent: bytes = b""
    ) -> int:
        """Deletes the retained messages that the filter matches, and returns their number.

        With the `consent` of a preview, it spares those that were stored after the preview.
        """
        request = pb.DeleteRetainedMessagesRequest(
            namespace=namespace, topic_filter=topic_filter, consent=consent
        )
        pages = self._pages(methods.DELETE_RETAINED_MESSAGES, request)
        return sum([page.deleted_count async for page in pages])

    async def set_mapping(
        self,
        topic_filter: str,
        *,
        topic: str | None = None,
        exchange: str | None = None,
        namespace: str = "",
        direction: MqttDirection = "both",
        swap_dots: bool = False,
        qos: int = 1,
        kafka_key_hash: bool = False,
        allow_data_loss: bool = False,
        consent: bytes = b"",
    ) -> pb.MqttMapping:
        """Connects the MQTT topics that the filter matches to a topic or an exchange.

        Args:
            topic, exchange: The target, which must exist. Give exactly one.
            direction: "in" stores MQTT messages in the target, "out" publishes the target's new
                records to MQTT, and "both" does both.
            swap_dots: Whether the MQTT topic `a/b` has the routing key `a.b`, as in RabbitMQ.
            qos: The QoS of outgoing messages, 0 to 2.
            kafka_key_hash: Whether to choose the partition as Kafka's Java client does.
            allow_data_loss: Whether "in" may skip the records that still wait to go out through
                this mapping. Otherwise that raises FailedPrecondition.
            consent: That of a preview, which allows only the loss that it reported.
        """
        if direction not in MQTT_DIRECTIONS:
            raise ValueError(f"direction is one of {', '.join(MQTT_DIRECTIONS)}, not {direction!r}")
        mapping = _mapping(topic_filter, topic, exchange, namespace)
        mapping.direction = MQTT_DIRECTIONS[direction]
        mapping.swap_dots, mapping.qos = swap_dots, qos
        mapping.kafka_key_hash = kafka_key_hash
        request = pb.SetMqttMappingRequest(
            mapping=mapping, allow_data_loss=allow_data_loss, consent=consent
        )
        return (await self._call(methods.SET_MQTT_MAPPING, request)).mapping

    async def delete_mapping(
        self,
        topic_filter: str,
        *,
        topic: str | None = None,
        exchange: str | None = None,
        namespace: str = "",
        consent: bytes = b"",
    ) -> bool:
        """Deletes the mapping of a filter to a topic or an exchange. Returns whether it existed.

        With the `consent` of a preview, it fails if more records wait to go out than that reported.
        """
        mapping = _mapping(topic_filter, topic, exchange, namespace)
        request = pb.DeleteMqttMappingRequest(mapping=mapping, consent=consent)
        return (await self._call(methods.DELETE_MQTT_MAPPING, request)).existed

    async def list_mappings(self, *, namespace: str | None = None) -> list[pb.MqttMapping]:
        """Returns the mappings of one namespace or of all."""
        request = pb.ListMqttMappingsRequest(namespace=namespace, all_namespaces=namespace is None)
        pages = self._pages(methods.LIST_MQTT_MAPPINGS, request)
        return [mapping async for page in pages for mapping in page.mappings]


def _mapping(
    topic_filter: str, topic: str | None, exchange: str | None, namespace: str
) -> pb.MqttMapping:
    if (topic is None) == (exchange is None):
        raise ValueError("give exactly one of topic and exchange")
    return pb.MqttMapping(
        namespace=namespace, topic_filter=topic_filter, topic=topic, exchange=exchange
    )
