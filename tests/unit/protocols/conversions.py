"""Converts a message to a record as each protocol's listener does, and back as its consumers do.

A writer takes a body and text headers. A reader returns what a client would see.
"""

import struct
from typing import NamedTuple

import pika

from node.api.records import DeliveredRecord
from node.base.records.groups import JMS_PROTOCOL
from node.base.work.steps import completed
from node.messaging.mqtt import message as mqtt
from node.protocols.activemq.destinations import records as jms
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.message import BodyType, Message
from node.protocols.activemq.stomp import messages as stomp
from node.protocols.activemq.stomp.frames import Frame
from node.protocols.activemq.stomp.names import DestinationNames
from node.protocols.amqp import messages as amqp
from node.protocols.amqp.envelopes import open_envelope
from node.protocols.amqp10 import messages as amqp10
from node.protocols.amqp10.sections import Section, parse_message, section
from node.protocols.http.record_format import parse_record, record_json
from node.protocols.kafka.batches.record_details import detailed_record, kafka_header
from node.protocols.redis import entry_fields
from node.protocols.sqs import messages as sqs
from node.protocols.sqs.message_attributes import MessageAttribute
from node.v1.wire_pb2 import Delivery
from quorumq.checking import checked_record
from quorumq.records import UntypedBytes, record_of
from quorumq.v1.records_pb2 import Record

QUEUE = Destination(Kind.QUEUE, "jobs")
_PUBLISH = struct.pack(">HHH", 60, 40, 0) + b"\x00\x04jobs\x00"


class Seen(NamedTuple):
    body: bytes
    key: bytes | str | None
    headers: dict


def from_native(body, headers):
    return checked_record(key=None, value=body, headers=headers, timestamp_ms=None, dedup_id=None)


def from_http(body, headers):
    return parse_record({"value": body.decode(), "headers": headers}, "record")


def from_kafka(body, headers):
    record = detailed_record(1, [(name, text.encode()) for name, text in headers.items()])
    record.value = body
    return record


def from_amqp(body, headers, **properties):
    encoded = b"".join(pika.BasicProperties(headers=headers, **properties).encode())
    return open_envelope(_PUBLISH, encoded, user="ann", reply_address=lambda: None).record(body)


def from_amqp10(body, headers):
    payload = section(Section.APPLICATION_PROPERTIES, headers) + section(Section.DATA, body)
    envelope = amqp10.envelope_of(payload)
    envelope.record.value = envelope.value
    return envelope.record


def from_jms(body, headers):
    return jms.record_of(Message(QUEUE, body, BodyType.BYTES, dict(headers)), QUEUE)


def from_stomp(body, headers):
    frame = Frame("SEND", {**headers, "destination": "/queue/jobs", "content-length": "1"}, body)
    return jms.record_of(stomp.message_of(frame, DestinationNames("id"), "ID:1", 1), QUEUE)


def from_mqtt(body, headers):
    return mqtt.record_of(mqtt.MqttMessage("jobs", body, user_properties=tuple(headers.items())))


def from_sqs(body, headers):
    attributes = {name: MessageAttribute("String", text.encode()) for name, text in headers.items()}
    return sqs.to_record(sqs.SqsMessage(body, attributes, bytes(16)), sent_at_ms=1, is_fifo=False)


def from_redis(body, headers):
    fields = [part.encode() for pair in headers.items() for part in pair]
    return Record.FromString(entry_fields.record_of([b"value", body, *fields]))


def to_native(record):
    read = record_of(record, topic="jobs", partition=0, offset=0, append_time_ms=1)
    # The library does not guess the type of a header that has none.
    headers = {
        name: value.decode() if isinstance(value, UntypedBytes) else value
        for name, value in read.header_map.items()
    }
    return Seen(read.value, read.key, headers)


def to_http(record):
    fields = record_json("jobs", Delivery(), DeliveredRecord(0, record), "text")
    headers = {header["name"]: header.get("value") for header in fields["headers"]}
    return Seen(fields["value"].encode(), fields["key"], headers)


def to_kafka(record):
    headers = {name: value.decode() for name, value in map(kafka_header, record.headers)}
    return Seen(record.value, record.key or None, headers)


def to_amqp(record):
    message = amqp.outgoing(record)
    headers = pika.BasicProperties().decode(message.properties).headers or {}
    return Seen(message.body, headers.pop("x-key", None), headers)


def to_amqp10(record):
    message = parse_message(amqp10.outgoing(record))
    headers = message.annotations | message.application_properties
    if record.protocol_data.startswith(JMS_PROTOCOL):  # Its key is its group.
        return Seen(message.value(), message.properties.group_id, headers)
    return Seen(message.value(), headers.pop("x-key", None), headers)


def to_jms(record):
    message = jms.message_of(record, QUEUE)
    return Seen(message.body, message.group_id, message.properties)


def to_stomp(record):
    message = jms.message_of(record, QUEUE)
    headers = stomp.headers_of(message, DestinationNames("id"), 0)
    return Seen(message.body, headers.get("JMSXGroupID"), headers)


def to_mqtt(record):
    message = mqtt.message_of(record)
    key = message.topic if record.key else None
    return Seen(message.payload, key, dict(message.user_properties))


def to_sqs(record):
    message = completed(sqs.from_record(record, "jobs", 0, 0)).message
    headers = {
        name: one.value.decode() if one.data_type == "String" else one.value
        for name, one in message.attributes.items()
    }
    return Seen(message.body, message.group_id or None, headers)


def to_redis(record):
    fields = entry_fields.fields_of(record.SerializeToString())
    # Most clients build a map, in which the last field of a name wins.
    pairs = zip(fields[::2], fields[1::2], strict=True)
    headers = {name.decode(): value.decode() for name, value in pairs}
    return Seen(headers.pop("value").encode(), headers.pop("key", None), headers)


PROTOCOLS = {
    "native": (from_native, to_native),
    "http": (from_http, to_http),
    "kafka": (from_kafka, to_kafka),
    "amqp": (from_amqp, to_amqp),
    "amqp10": (from_amqp10, to_amqp10),
    "jms": (from_jms, to_jms),
    "stomp": (from_stomp, to_stomp),
    "mqtt": (from_mqtt, to_mqtt),
    "sqs": (from_sqs, to_sqs),
    "redis": (from_redis, to_redis),
}
