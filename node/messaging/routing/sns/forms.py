"""Builds the record that a subscribed queue gets for a published one.

That depends on the subscription, the topic and the queue's own SQS attributes, which a
`SubscriptionForm` sums up.

node/protocols/sqs/messages.py describes the `protocol_data` of SQS, and its *details*.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import secrets
import struct
import uuid
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from node.base.filters.sns_policy import FilteredMessage
from node.base.records.headers import is_broker_header, remove_headers, sns_topic_field
from node.base.records.ingest import BYTES_LIMIT
from node.base.work.steps import Steps, pass_over, slices
from node.messaging.queues.replicated.directory import NamedQueue
from node.messaging.routing.sns.model import FIFO_SUFFIX, as_topic, json_object, texts_in
from node.store.metadata.routing.model import StoredExchange
from quorumq.v1 import records_pb2 as pb

DEDUPLICATION_PERIOD_MS = 300_000

_QUEUE_BYTES_MAX = 1 << 20  # SQS's default for MaximumMessageSize
_SQS_FORMAT = b"\x01\x01"
_ID_BYTES = 16
_SLICE_LENGTH = 3 << 15  # Base64 needs no padding after a multiple of three bytes.
_DETAILS_AT = len(_SQS_FORMAT) + _ID_BYTES
_DETAILS_BYTES_MAX = 3 << 20  # Escaping can double the size of a message's attributes.
_DETAILS_CONTAINERS_MAX = 128 << 10  # These take most of the time to parse.
_KEPT_DETAILS = ("s", "d", "x")  # The others describe attributes, which an envelope contains.
_TENANT_HEADER = "AWS.MessageGroupId"
_NUMBER_FORMATS = {
    pb.HEADER_TYPE_INT64: ">q",
    pb.HEADER_TYPE_TIMESTAMP_MS: ">q",
    pb.HEADER_TYPE_DOUBLE: ">d",
}
_SETTING = re.compile(r"[0-9]{1,7}")
_EPOCH = datetime.fromtimestamp(0, UTC)
# Parsers require these members, so they have placeholders. No name under .invalid ever resolves.
_UNSIGNED = {
    "SignatureVersion": "1",
    "Signature": "unsigned",
    "SigningCertURL": "https://sns.invalid/unsigned.pem",
}
_UNSUBSCRIBE_URL = "https://sns.invalid/?Action=Unsubscribe"

# Each name has a data type, and a value that is bytes only if it is binary.
_Attributes = dict[str, tuple[str, str | bytes]]


class SnsOptions(NamedTuple):
    arn_prefix: str  # of topics
    wall_ms: Callable[[], int]


class SubscriptionForm(NamedTuple):
    topic: str
    is_raw: bool
    is_fifo_queue: bool
    delay_ms: int
    message_bytes_max: int  # the queue's MaximumMessageSize
    record_bytes_max: int  # what its storage accepts
    deduplicates_content: bool
    deduplicates_per_group: bool


def arn_prefix(region: str, account: str) -> str:
    return f"arn:aws:sns:{region}:{account}:"


def form_of(
    exchange: StoredExchange, queue: NamedQueue, record_bytes_max: int, *, is_raw: bool
) -> SubscriptionForm:
    topic = as_topic(exchange)
    settings = _sqs_attributes(queue.attributes.get("sqs", b""))
    is_fifo_queue = queue.name.endswith(FIFO_SUFFIX) and queue.subscription_config.ordered_by_key
    # A message is a duplicate if either the topic or the queue takes it for one.
    scopes_per_group = [topic.deduplicates_per_group] if topic.is_fifo else []
    if is_fifo_queue:
        scopes_per_group.append(settings.get("DeduplicationScope") == "messageGroup")
    by_content = topic.deduplicates_content or settings.get("ContentBasedDeduplication") == "true"
    return SubscriptionForm(
        topic=topic.name,
        is_raw=is_raw,
        is_fifo_queue=is_fifo_queue,
        delay_ms=1000 * _integer(settings.get("DelaySeconds", ""), 0),
        message_bytes_max=_integer(settings.get("MaximumMessageSize", ""), _QUEUE_BYTES_MAX),
        record_bytes_max=record_bytes_max,
        deduplicates_content=by_content and bool(scopes_per_group),
        deduplicates_per_group=bool(scopes_per_group) and all(scopes_per_group),
    )


@lru_cache(maxsize=256)
def _sqs_attributes(stored: bytes) -> dict[str, str]:
    return texts_in(json_object(stored), "attributes")


def _integer(text: str, default: int) -> int:
    return int(text) if _SETTING.fullmatch(text) else default


def group_dedup_id(group: bytes, deduplication_id: str) -> str:
    """Returns the `dedup_id` of a message that is compared only with those of its group."""
    # Together the two ids can exceed the broker's limit. No id of an SQS sender contains a space.
    scoped = group + b" " + deduplication_id.encode()
    return "group " + hashlib.blake2b(scoped, digest_size=20).hexdigest()


def filtered_message(record: pb.Record) -> FilteredMessage:
    return FilteredMessage(_attributes_of(record, _details_of(record)), record.value)


class Notification:
    """Parses a published record once, for all its forms."""

    def __init__(self, data: bytes, exchange: str, options: SnsOptions) -> None:
        self._data = data
        self._exchange_field = sns_topic_field(exchange)
        self._options = options
        self._record = pb.Record.FromString(data)
        self._value = self._record.value
        self._now_ms = options.wall_ms()
        self._envelopes: dict[str, bytes | None] = {}  # by topic

    def exceeds_message_size(self, form: SubscriptionForm) -> bool:
        """The envelope does not count. As with an ordinary binding, the limit does not apply to the
        publishers of other protocols."""
        return "n" in self._details and self._raw_size > form.message_bytes_max

    def copy(self, form: SubscriptionForm, deduplicates: bool) -> Steps[tuple[bytes, bool]]:
        """Returns the serialized record, and whether it has a `dedup_id`.

        Escaping can make an envelope several times as large as its message. If the queue could not
        store it, the message goes without one instead of being lost.
        """
        added = pb.Record(dedup_id=self._dedup_id(form) if deduplicates else "")
        if form.delay_ms and self._record.WhichOneof("due") is None:
            added.delay_ms = form.delay_ms
        has_dedup_id = bool(added.dedup_id or self._record.dedup_id)
        may_fit = len(self._value) < form.record_bytes_max
        if may_fit and not form.is_raw and (enveloped := (yield from self._enveloped(form.topic))):
            record = self._completed(enveloped, added)
            if len(record) <= form.record_bytes_max:
                return record, has_dedup_id
        return self._completed(self._data, added), has_dedup_id

    def _completed(self, data: bytes, added: pb.Record) -> bytes:
        if added.delay_ms or added.dedup_id not in ("", self._record.dedup_id):
            # Serialized messages merge by concatenation, but a batch may name each field only once.
            record = pb.Record.FromString(data)
            record.MergeFrom(added)
            data = record.SerializeToString()
        return data + self._exchange_field

    def _dedup_id(self, form: SubscriptionForm) -> str:
        record = self._record
        if not (form.is_fifo_queue or form.topic.endswith(FIFO_SUFFIX)):
            return record.dedup_id
        dedup_id = record.dedup_id or (self._content_id if form.deduplicates_content else "")
        if dedup_id and form.deduplicates_per_group:
            dedup_id = group_dedup_id(record.key, dedup_id)
        if not dedup_id or form.is_fifo_queue:
            return dedup_id
        # A standard queue remembers ids without a time limit, so they must not recur.
        scoped = f"{form.topic} {self._now_ms // DEDUPLICATION_PERIOD_MS} {dedup_id}"
        return "period " + hashlib.blake2b(scoped.encode(), digest_size=20).hexdigest()

    @cached_property
    def _content_id(self) -> str:
        return hashlib.sha256(self._value).hexdigest()

    @cached_property
    def _details(self) -> dict[str, Any]:
        return _details_of(self._record)

    @cached_property
    def _attributes(self) -> _Attributes:
        return _attributes_of(self._record, self._details)

    @cached_property
    def _raw_size(self) -> int:
        size = len(self._value)
        for name, (data_type, value) in self._attributes.items():
            text = name + data_type + (value if isinstance(value, str) else "")
            size += len(text.encode(errors="replace")) + (
                0 if isinstance(value, str) else len(value)
            )
        return size

    def _enveloped(self, topic: str) -> Steps[bytes | None]:
        """Returns the record with the JSON envelope as its body, or None if no queue could store
        that."""
        if topic not in self._envelopes:
            body = yield from _with_message(self._envelope(topic), self._text_or_bytes)
            yield from pass_over(len(self._value))
            self._envelopes[topic] = body and self._with_body(body)
        return self._envelopes[topic]

    def _with_body(self, body: bytes) -> bytes:
        record = pb.Record.FromString(self._data)
        record.value = body
        remove_headers(record, _is_attribute)
        details = {
            name: text for name in _KEPT_DETAILS if isinstance(text := self._details.get(name), str)
        }
        encoded_details = _encoded(details) if details else b""
        record.protocol_data = _SQS_FORMAT + self._message_id + encoded_details
        return record.SerializeToString()

    @cached_property
    def _message_id(self) -> bytes:
        data = self._record.protocol_data
        given = data[len(_SQS_FORMAT) : _DETAILS_AT] if data.startswith(_SQS_FORMAT) else b""
        return given if len(given) == _ID_BYTES else secrets.token_bytes(_ID_BYTES)

    @cached_property
    def _text_or_bytes(self) -> str | bytes:
        return _text_or_bytes(self._value)

    def _envelope(self, topic: str) -> dict[str, Any]:
        """Returns the members of the envelope, with an empty Message."""
        given = texts_in(self._details, "n")
        attributes = self._attributes
        if isinstance(self._text_or_bytes, bytes):  # SQS marks such a body in the same way.
            attributes = attributes | {"quorumq-body-encoding": ("String", "base64")}
        sent_at = _EPOCH + timedelta(milliseconds=self._now_ms)
        members = {
            "Type": "Notification",
            "MessageId": given.get("MessageId")
            or str(uuid.UUID(bytes=self._message_id, version=4)),
            "SequenceNumber": given.get("SequenceNumber"),
            "TopicArn": self._options.arn_prefix + topic,
            "Subject": given.get("Subject"),
            "Message": "",
            "Timestamp": sent_at.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            **({} if topic.endswith(FIFO_SUFFIX) else _UNSIGNED),
            "UnsubscribeURL": _UNSUBSCRIBE_URL,
            "MessageAttributes": {
                name: {"Type": data_type, "Value": _as_text(value)}
                for name, (data_type, value) in attributes.items()
            }
            or None,
        }
        return {name: value for name, value in members.items() if value is not None}


def _with_message(envelope: dict[str, Any], message: str | bytes) -> Steps[bytes | None]:
    """Encodes an envelope, and its Message in slices. Returns None above BYTES_LIMIT."""
    # These quotes cannot be part of a JSON string, and no earlier member is an object.
    before, name, after = _encoded(envelope).partition(b'"Message":"')
    body = bytearray(before + name)
    for number, piece in enumerate(slices(message, _SLICE_LENGTH)):
        if number:
            yield
        body += _encoded(_as_text(piece))[1:-1]
        if len(body) > BYTES_LIMIT:
            return None
    return b"".join((body, after))


def _encoded(document: object) -> bytes:
    """Returns JSON that SQS can deliver as text, which excludes two more characters."""
    text = json.dumps(document, ensure_ascii=False, separators=(",", ":"))
    return text.replace("\ufffe", "\\ufffe").replace("\uffff", "\\uffff").encode(errors="replace")


def _as_text(value: str | bytes) -> str:
    return value if isinstance(value, str) else base64.b64encode(value).decode()


def _text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _is_attribute(header_name: str) -> bool:
    return header_name != _TENANT_HEADER and not is_broker_header(header_name)


def _details_of(record: pb.Record) -> dict[str, Any]:
    data = record.protocol_data
    has_details = data.startswith(_SQS_FORMAT) and _DETAILS_AT < len(data) <= _DETAILS_BYTES_MAX
    if not has_details or data.count(b"[") + data.count(b"{") > _DETAILS_CONTAINERS_MAX:
        return {}
    return json_object(data[_DETAILS_AT:])


def _attributes_of(record: pb.Record, details: dict[str, Any]) -> _Attributes:
    """Returns the message attributes of a record from any protocol."""
    types = texts_in(details, "t")
    attributes: _Attributes = {}
    for header in record.headers:
        if header.value and _is_attribute(header.name):
            data_type, value = _attribute_of(header)
            attributes.setdefault(header.name, (types.get(header.name, data_type), value))
    others = details["a"] if isinstance(details.get("a"), dict) else {}
    for name in others:
        given = texts_in(others, name)
        try:
            value = given.get("StringValue") or base64.b64decode(given["BinaryValue"])
            attributes[name] = given["DataType"], value
        except KeyError, ValueError:
            continue
    return attributes


def _attribute_of(header: pb.Header) -> tuple[str, str | bytes]:
    value = header.value
    if header.type in _NUMBER_FORMATS and len(value) == 8:
        return "Number", repr(struct.unpack(_NUMBER_FORMATS[header.type], value)[0])
    if header.type == pb.HEADER_TYPE_BOOL:
        return "String", "true" if any(value) else "false"
    text = value if header.type == pb.HEADER_TYPE_BYTES else _text_or_bytes(value)
    return "String" if isinstance(text, str) else "Binary", text
