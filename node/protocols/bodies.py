"""Fits a new body to a stored message, so that consumers of its protocol can still decode it.

Adapters compute lengths and checksums when they deliver. The type of a body, however, is stored in
`Record.protocol_data`, and the new body has to be of that type.
"""

from __future__ import annotations

import json
import re

from google.protobuf.message import DecodeError

from node.api.records import WireProtocol
from node.base.filters.jms_fields import read_fields
from node.base.filters.json_body import is_quick_to_parse, may_have_fields, syntax_problem
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.message import BodyType
from node.protocols.amqp10.conversion import stored
from node.protocols.amqp10.errors import Amqp10Error
from node.protocols.redis.entry_fields import fits_its_form
from node.v1.mqtt_record_pb2 import MqttRecordDetails
from quorumq.v1.records_pb2 import Record

_NOT_TEXT = "the message is a text, so its new body must be UTF-8"
_JSON_TYPE = re.compile(rb"\s*(?:(?:application|text)/json|[^;]*\+json)\s*(?:;|$)", re.IGNORECASE)


def replacement_of(record: Record, value: bytes) -> Record:
    """Returns the fields that change if the record gets this body. Raises RequestRefused."""
    replacement = Record(value=value, protocol_data=record.protocol_data)
    _check_json(record, value)
    match record.protocol_data[:1]:
        case WireProtocol.JMS.value:
            _check_jms(record, value)
        case WireProtocol.AMQP10.value:
            replacement.protocol_data = _amqp10_data(record.protocol_data, value)
        case WireProtocol.SQS.value if not (value and stored.is_text(value)):
            raise _misfit("the body of an SQS message must be UTF-8, and cannot be empty")
        case WireProtocol.MQTT.value if _is_mqtt_text(record) and not stored.is_text(value):
            raise _misfit(_NOT_TEXT)
        case WireProtocol.REDIS.value if not fits_its_form(replacement):
            raise _misfit("the fields of this Redis entry must be a JSON object of strings")
    return replacement


def _check_json(record: Record, value: bytes) -> None:
    """Refuses a body that a JSON parser could reject although it would accept the original."""
    if (problem := syntax_problem(value)) is None:
        return
    original = record.value
    encoding = json.detect_encoding(value)
    if encoding != "utf-8" and _is_json(value):
        # Windows tools add a byte order mark, or convert to UTF-16, without being asked. The
        # original need not be valid JSON here, because that may be what is being corrected.
        if stored.is_text(original):
            raise _misfit(f"the new body is JSON in {encoding}; save it as UTF-8 without a BOM")
    elif _holds_json(record) and not (_has_extensions(original) and _is_json(value)):
        raise _misfit(f"the message is JSON, and its new body is not valid JSON: {problem}")


def _holds_json(record: Record) -> bool:
    """Without a content type, a body such as `17` may be a text. With one, it may be compressed."""
    body = record.value
    if _is_declared_json(record) and stored.is_text(body):
        return True
    if not is_quick_to_parse(body):
        return may_have_fields(body)
    return (_is_declared_json(record) or may_have_fields(body)) and _is_json(body)


def _has_extensions(body: bytes) -> bool:
    """Returns whether a body has what only some parsers accept, such as NaN."""
    return is_quick_to_parse(body) and syntax_problem(body) is not None and _is_json(body)


def _check_jms(record: Record, value: bytes) -> None:
    details = read_fields(record).adapter_data
    body_type = details[0] if details else BodyType.BYTES
    if body_type not in (BodyType.TEXT, BodyType.BYTES):
        raise _misfit("a JMS message's body can be replaced only if it is a text or bytes")
    if body_type == BodyType.TEXT and not stored.is_text(value):
        raise _misfit(_NOT_TEXT)


def _amqp10_data(data: bytes, value: bytes) -> bytes:
    """Returns protocol data whose form can hold the value."""
    form = data[1:3]
    if form in stored.TEXT_FORMS and not stored.is_text(value):
        raise _misfit(_NOT_TEXT)
    if form == stored.COPIED_FORM:
        raise _misfit("the body of this AMQP 1.0 message is stored with its other sections")
    form = stored.form_for_size(form, len(value))
    try:
        stored.encoded_body(form, value)
    except Amqp10Error:
        raise _misfit("the new body of this message must be encoded AMQP 1.0 sections") from None
    return stored.PROTOCOL + form + data[3:]


def _is_mqtt_text(record: Record) -> bool:
    try:
        return MqttRecordDetails.FromString(record.protocol_data[1:]).payload_format > 0
    except DecodeError:
        return False  # Nodes ignore such data.


def _is_declared_json(record: Record) -> bool:
    types = (header.value for header in record.headers if header.name == "content-type")
    return _JSON_TYPE.match(next(types, b"")) is not None


def _is_json(value: bytes) -> bool:
    try:
        json.loads(value)
    except ValueError, RecursionError:
        return False
    return True


def _misfit(text: str) -> RequestRefused:
    return RequestRefused("BAD_REQUEST", text)
