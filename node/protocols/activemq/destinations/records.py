"""Converts between messages and the records that all protocols share.

The body becomes the record's value. The standard JMS headers and the properties are stored as
`JmsFields`, which selectors also read. Everything else is stored as `_Details`.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple

from node.api.destinations.directory import DIRECT_SUFFIX, DURABLE_PREFIX
from node.api.exchanges.publishing import EXCHANGE_HEADER
from node.api.records import DEATHS_HEADER, EXTRA_KEYS_HEADER, NUMBER_MAX, WireProtocol, deaths_of
from node.api.schedules import DUE_HEADER, ID_HEADER, NUMBER_HEADER
from node.base.filters.java_values import PropertyValue
from node.base.filters.jms_fields import (
    FAILURE_CAUSE,
    JmsFields,
    failure_cause,
    read_fields,
    write_fields,
)
from node.base.work.steps import completed, is_utf8
from node.protocols.activemq.destinations.destination import Destination, Kind, parse_destination
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.message import BodyType, Message, Nested
from node.protocols.amqp10.conversion import stored
from quorumq.v1.records_pb2 import Record

JOB_ID = "scheduledJobId"
DELAY = "AMQ_SCHEDULED_DELAY"
PERIOD = "AMQ_SCHEDULED_PERIOD"
REPEAT = "AMQ_SCHEDULED_REPEAT"
CRON = "AMQ_SCHEDULED_CRON"
REPORT_TYPE = "Advisory"  # of the messages that describe a job to a browsing client
TEXT_TYPES = ("text/", "application/json", "application/xml")

_BODY_TYPES = {kind.value: kind for kind in BodyType}
_PLAIN_DETAILS = {
    kind: bytes([kind]) for kind in BodyType
}  # `_Details` with nothing but a body type
# The protocol data of an SQS message, or of an AMQP 1.0 string, begins like this.
_TEXT_DATA = (WireProtocol.SQS.value, *(stored.PROTOCOL + form for form in stored.TEXT_FORMS))
_TEMPORARY_PREFIX = "temp-queue://"
_ID_BYTES_MAX = 200
_CACHED_BYTES_MAX = 256
_DETAILS_BYTES_MAX = 512 << 10
_JSON_START = 5  # in stored `_Details`, after the body type and the length


class _Details(NamedTuple):
    """The attributes of a message that are stored in `JmsFields.adapter_data`.

    It is stored as the body type and, unless all else is empty, the length of a JSON array in four
    bytes, that array, and `extra`.
    """

    body_type: BodyType | None  # None for a record of another protocol
    user_id: str | None = None
    original: str = ""  # the URI of the original destination
    expires_at_ms: int = 0  # Dead-lettering removes the record's own.
    nested: tuple[str, ...] = ()  # the names of the properties that are lists or maps
    extra: bytes = b""


def record_of(message: Message, destination: Destination) -> Record:
    """Returns the copy for one destination of the message. Raises DestinationError."""
    properties = message.properties
    nested = []
    if properties:
        nested = [name for name, value in properties.items() if type(value) is Nested]
    original = message.original_destination
    if destination != message.destination:  # It was sent to a composite, for example.
        original = message.destination
    reply_to = message.reply_to
    details = _PLAIN_DETAILS[message.body_type]
    if nested or original or message.extra or message.expires_at_ms or message.user_id is not None:
        json_fields = [message.user_id, str(original or ""), message.expires_at_ms, nested]
        text = json.dumps(json_fields).encode()
        details += len(text).to_bytes(4) + text + message.extra
    fields = JmsFields(
        message.message_id or None,
        message.correlation_id,
        message.type,
        None if reply_to is None else reply_to.reply_name,
        "" if message.exchange else _uri(destination),
        message.group_id,
        message.group_sequence,
        message.priority,
        message.is_persistent,
        message.timestamp_ms,
        message.expires_at_ms,
        properties,
        details,
    )
    record = Record(value=message.body)
    try:
        write_fields(record, fields)
    except ValueError as error:
        raise DestinationError(Problem.INVALID_MESSAGE, f"invalid property: {error}") from None
    return record


def short_id(text: str) -> str:
    """Returns a message id in a form that fits a dedup id or the id of a schedule."""
    if len(text) <= _ID_BYTES_MAX and text.isascii():
        return text
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()


def generated_id(origin: str, partition: int, number: int) -> str:
    """Returns an id in the form that ActiveMQ's client parses. `origin` makes it unique."""
    return f"{_id_prefix(origin)}:{partition}:{number}"


def message_of(record: Record, destination: Destination, *, is_due: bool = True) -> Message:
    """Returns a record of any protocol as a message of this destination.

    The id is empty unless the record has one. A scheduled message that `is_due` loses its timing.
    """
    fields = read_fields(record)
    encoded_details = fields.adapter_data
    properties = fields.properties
    parse_details = (
        _cached_details if len(encoded_details) <= _CACHED_BYTES_MAX else _parsed_details
    )
    details = parse_details(encoded_details)
    body = record.value
    message = Message(
        destination,
        body if body or record.HasField("value") else None,
        _foreign_body_type(record, properties) if details.body_type is None else details.body_type,
        properties,
        fields.message_id or "",
        fields.correlation_id,
        parse_destination(fields.reply_to) if fields.reply_to else None,
        fields.type,
        fields.priority,
        fields.is_persistent,
        fields.timestamp_ms,
        fields.expires_at_ms,
        fields.group_id,
        fields.group_sequence,
        details.user_id,
        None,  # The original destination is set below.
        details.extra,
    )
    if fields.destination and fields.destination != _uri(destination):
        message.original_destination = parse_destination(fields.destination)
    elif details.original:
        message.original_destination = parse_destination(details.original)
    if properties:
        _finish_properties(message, record, details, is_due=is_due)
    return message


def _finish_properties(
    message: Message, record: Record, details: _Details, *, is_due: bool
) -> None:
    """Restores nested values, and replaces the broker's headers with their JMS equivalents."""
    properties = message.properties
    for name in details.nested:
        value = properties.get(name)
        if isinstance(value, str):
            value = value.encode(errors="surrogatepass")
        if isinstance(value, bytes):
            properties[name] = Nested(value)
    properties.pop(EXCHANGE_HEADER, None)
    properties.pop(EXTRA_KEYS_HEADER, None)
    if is_due and JOB_ID in properties and message.type != REPORT_TYPE:
        _describe_occurrence(message, record)
    if DEATHS_HEADER in properties:
        _describe_death(message, record, details)


def _describe_occurrence(message: Message, record: Record) -> None:
    """Gives a scheduled message the id and times of this occurrence, and removes its timing."""
    properties = message.properties
    is_recurring = bool(properties.get(CRON)) or properties.get(REPEAT) not in (None, 0, "0")
    for name in (DELAY, PERIOD, REPEAT, CRON):
        properties.pop(name, None)
    job = properties.pop(ID_HEADER, None)
    number = properties.pop(NUMBER_HEADER, None)
    due_ms = properties.pop(DUE_HEADER, None)
    if is_recurring and isinstance(number, int) and number > 0:
        message.message_id = generated_id(str(job), 0, number)
    if record.ttl_ms and isinstance(due_ms, int) and 0 < due_ms <= NUMBER_MAX:
        message.timestamp_ms = due_ms
        message.expires_at_ms = due_ms + record.ttl_ms


def _describe_death(message: Message, record: Record, details: _Details) -> None:
    """Presents the history of a dead letter in the fields and properties that ActiveMQ uses."""
    if (history := deaths_of(record)) is None:
        return
    properties = message.properties
    death = history.deaths[0]
    del properties[DEATHS_HEADER]
    if death.queue.startswith(_TEMPORARY_PREFIX):
        message.original_destination = parse_destination(death.queue)
    elif not death.queue.startswith(DURABLE_PREFIX) and message.destination.name != death.queue:
        message.original_destination = Destination(
            Kind.QUEUE, death.queue.removesuffix(DIRECT_SUFFIX)
        )
    if details.expires_at_ms:
        properties["originalExpiration"] = details.expires_at_ms
    properties[FAILURE_CAUSE] = failure_cause(history)


def _foreign_body_type(record: Record, properties: dict[str, PropertyValue]) -> BodyType:
    if not record.HasField("value"):
        return BodyType.NONE
    content_type = properties.get("content-type")
    is_text = isinstance(content_type, str) and content_type.startswith(TEXT_TYPES)
    if is_text or record.protocol_data.startswith(_TEXT_DATA):
        return BodyType.TEXT if completed(is_utf8(record.value)) else BodyType.BYTES
    return BodyType.BYTES


def _parsed_details(data: bytes) -> _Details:
    """Ignores what it cannot parse, because any producer can write protocol data."""
    body_type = _BODY_TYPES.get(data[0]) if data else None
    end = _JSON_START + int.from_bytes(data[1:_JSON_START])
    if not _JSON_START < end <= _DETAILS_BYTES_MAX:
        return _Details(body_type)
    with suppress(ValueError, RecursionError):
        match json.loads(data[_JSON_START:end]):
            case [str() | None as user_id, str(original), int(expires_at_ms), list(names)]:
                nested = tuple({name: None for name in names if isinstance(name, str)})
                expires_at_ms = max(0, min(expires_at_ms, 2**63 - 1))
                return _Details(body_type, user_id, original, expires_at_ms, nested, data[end:])
    return _Details(body_type)


_cached_details = lru_cache(maxsize=256)(_parsed_details)
_uri = lru_cache(maxsize=1_024)(Destination.__str__)


@lru_cache(maxsize=256)
def _id_prefix(origin: str) -> str:
    digest = hashlib.sha256(origin.encode(errors="surrogatepass")).hexdigest()
    return f"ID:quorumq-{digest[:16]}:1:1"
