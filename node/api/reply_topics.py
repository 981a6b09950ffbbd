"""Keeps a requester from directing a responder's replies to a place that is closed to it.

Every protocol's records pass this check. It reads each field that some consumer sees as the reply
address, and resolves the address in each way that a responder may.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

from google.protobuf.message import DecodeError

from node.api.context import RequestContext
from node.api.destination_directory import TOPIC_SUFFIX
from node.api.records import WireProtocol
from node.api.rules import denied
from node.auth.permissions import Action, Permission
from node.metadata.catalog import TopicCatalog
from node.metadata.objects.model import QUEUE_KIND
from node.metadata.topics.model import namespace_of
from node.metadata.topics.names import escape
from node.queues.transient.directory import TransientDirectory
from node.records.compression import decompressed
from node.records.ingest import HEADERS_PER_BATCH_MAX, parse
from node.rpc.errors import RequestRefused
from node.rpc.produce_request import ReceivedProduce
from node.v1.kafka_record_pb2 import KafkaRecordDetails
from quorumq.v1.columns_pb2 import RecordBatchColumns, RecordColumns
from quorumq.v1.records_pb2 import Header

_REPLY_TO = b"reply-to"
_JMS_REPLY_TO = b"JMSReplyTo"  # See node/filters/jms_fields.py.
_JMS_MEMBERS_MAX = 100
_AMQP, _KAFKA, _SQS = (WireProtocol[name].value for name in ("AMQP", "KAFKA", "SQS"))
# These are bits of the first byte of AMQP's property flags. Each property before `reply_to` is
# listed with the size of its length prefix and its fixed size.
_AMQP_REPLY_TO = 0x02
_AMQP_EARLIER = ((0x80, 1, 0), (0x40, 1, 0), (0x20, 4, 0), (0x10, 0, 1), (0x08, 0, 1), (0x04, 1, 0))
_AMQP_FIELD = re.compile(rb"\x08reply-to[Sx]\x00\x00(?=(..))", re.DOTALL)
_SQS_JSON_AT = 18


def reply_topic_rule(
    catalog: TopicCatalog, received: ReceivedProduce, context: RequestContext
) -> tuple[Permission, ...]:
    """Denies a batch whose reply address names a topic, a queue or an exchange that the caller can
    neither consume from nor produce to. Other addresses are the application's own affair."""
    addresses = _reply_addresses(bytes(received.batch or b""))
    # An AMQP or SQS responder resolves the address in the namespace of the request's queue.
    target = namespace_of(context.qualify(received.request.topic)) or context.namespace
    for namespace in dict.fromkeys((context.namespace, target)):
        for address in _with_jms_members(addresses):
            for resource in _resources(catalog, namespace, address):
                is_temporary = _is_temporary(catalog, resource)
                if not (
                    context.has(Permission(Action.CONSUME, resource, via_subscription=True))
                    or context.has(Permission(Action.PRODUCE, resource, is_temporary=is_temporary))
                ):
                    lacking, name = Permission(Action.CONSUME, resource), context.principal.name
                    raise denied(f"{name} lacks the right {lacking}, named in reply-to")
    return ()


def may_name_reply(record: bytes) -> bool:
    """Returns False if `reply_topic_rule` need not see a serialized record."""
    if _REPLY_TO in record or _JMS_REPLY_TO in record:
        return True
    try:
        columns = RecordColumns.FromString(record)
    except DecodeError:
        return True
    return any(any(_hidden_addresses(data)) for data in columns.protocol_data)


def _with_jms_members(addresses: list[str]) -> Iterator[str]:
    """Adds the names that an ActiveMQ responder reads in an address, which may be a list."""
    for address in addresses:
        yield address
        if "," in address or "://" in address or address != address.strip():
            for member in address.split(",", _JMS_MEMBERS_MAX):
                name = member.strip().removeprefix("queue://").removeprefix("topic://").strip()
                yield name
                yield name + TOPIC_SUFFIX


def _resources(catalog: TopicCatalog, namespace: str, address: str) -> Iterator[str]:
    """Yields the names that ACL entries have for the existing things that an address may mean."""
    topic = address if "/" in address else f"{namespace}/{address}"
    if catalog.topic_by_name(topic) is not None:
        yield topic
    if (queue := _queue_resource(catalog, namespace, address)) is not None:
        yield queue
    elif "/" in address:
        # Spring AMQP reads `exchange/key`, and RabbitMQ's Java client `type://exchange/key`.
        exchange, _, key = address.split("://", 1)[-1].partition("/")
        if exchange and catalog.exchange(namespace, exchange) is not None:
            yield f"{namespace}/{escape(exchange)}"
        elif not exchange and (queue := _queue_resource(catalog, namespace, key)) is not None:
            yield queue


def _queue_resource(catalog: TopicCatalog, namespace: str, name: str) -> str | None:
    try:
        key = f"{namespace}/{escape(name)}"
    except RequestRefused:  # No queue can have this name.
        return None
    if (stored := catalog.object_by_name(QUEUE_KIND, key)) is None:
        return None if catalog.topic_by_name(key) is None else key
    topic = catalog.topic_by_id(stored.topic_id)
    return key if topic is None else topic.name


def _is_temporary(catalog: TopicCatalog, resource: str) -> bool:
    """Returns whether a temporary destination has the name, and no topic shares it."""
    target = TransientDirectory(catalog).get(resource)
    return target is not None and target.is_temporary and catalog.topic_by_name(resource) is None


def _reply_addresses(batch: bytes) -> list[str]:
    """Raises BatchRefused or RequestRefused for a batch that the leader would reject as well."""
    batch = decompressed(batch)
    columns = parse(RecordBatchColumns, batch).records.records
    hidden = (
        one for data in dict.fromkeys(columns.protocol_data) for one in _hidden_addresses(data)
    )
    values = list(islice(hidden, HEADERS_PER_BATCH_MAX + 1))
    if (count := max(len(columns.headers), len(values))) > HEADERS_PER_BATCH_MAX:
        text = f"the batch has {count} headers, {HEADERS_PER_BATCH_MAX} are allowed"
        raise RequestRefused("BATCH_TOO_LARGE", text)
    if _REPLY_TO in batch:
        headers = (parse(Header, one) for one in dict.fromkeys(columns.headers) if _REPLY_TO in one)
        values += (one.value for one in headers if one.name == "reply-to")
    if _JMS_REPLY_TO in batch:
        named = (one for one in dict.fromkeys(columns.headers) if _JMS_REPLY_TO in one)
        values += (h.value for one in named if (h := parse(Header, one)).name == "JMSReplyTo")
    return [value.decode(errors="replace") for value in dict.fromkeys(values)]


def _hidden_addresses(data: bytes) -> Iterator[bytes]:
    """Yields the addresses in a record's protocol data, which any producer can write."""
    if data.startswith(_AMQP):
        if data[1:2] and data[1] & _AMQP_REPLY_TO:
            yield _amqp_property(data)
        # Clients differ in which of several fields with one name they show.
        for field in _AMQP_FIELD.finditer(data) if _REPLY_TO in data else ():
            start = field.end() + 2
            yield data[start : start + min(int.from_bytes(field[1]), 1_024)]
    elif data.startswith(_KAFKA) and _REPLY_TO in data:
        with suppress(DecodeError):
            headers = KafkaRecordDetails.FromString(data[1:]).headers
            yield from (one.value for one in headers if one.name == "reply-to")
    elif data.startswith(_SQS) and (_REPLY_TO in data or b"\\u" in data):
        with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
            yield json.loads(data[_SQS_JSON_AT:])["a"]["reply-to"]["StringValue"].encode()


def _amqp_property(data: bytes) -> bytes:
    at = 3
    for flag, prefix_size, fixed_size in _AMQP_EARLIER:
        if data[1] & flag:
            at += prefix_size + fixed_size + int.from_bytes(data[at : at + prefix_size])
    return data[at + 1 : at + 1 + int.from_bytes(data[at : at + 1])]
