"""Keeps a requester from directing replies to a destination on which it has no right itself.

Every protocol's records pass this check. It reads each field that some consumer sees as the reply
address, and resolves the address in each way that a responder may.

`_reply_addresses` finds the addresses in a batch, `_names_in` lists the names that clients read in
an address, and `ReplyRule._resources` finds what each name can refer to. The caller needs a right
on all of those. As access rules, the checks raise a denial or return no further permissions.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice, product
from urllib.parse import unquote

from google.protobuf.message import DecodeError

from node.api.access.rules import Rule, denied
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.api.destinations.directory import (
    DIRECT_SUFFIX,
    DURABLE_PREFIX,
    TOPIC_SUFFIX,
    DestinationDirectory,
    is_pattern,
    literal_start,
)
from node.api.records import REPLY_HEADERS, WireProtocol
from node.base.records.batches import batch_of
from node.base.records.compression import decompressed
from node.base.records.ingest import HEADERS_PER_BATCH_MAX, parse
from node.base.rpc.errors import RequestRefused
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.queues.transient.directory import REPLY_PREFIX, TransientDirectory
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.objects.model import QUEUE_KIND
from node.store.metadata.topics.model import is_topic_name, namespace_of
from node.store.metadata.topics.names import NAME_BYTES_MAX, escape
from node.v1.kafka_record_pb2 import KafkaRecordDetails
from quorumq.v1.columns_pb2 import RecordBatchColumns, RecordColumns
from quorumq.v1.messaging_pb2 import AckRequest
from quorumq.v1.records_pb2 import Header, Record

_REPLY_TO, _JMS_REPLY_TO = map(str.encode, REPLY_HEADERS)
REPLY_NAMES_MAX = 500  # that one rule resolves
_ADDRESSES_PER_PART = 20
_LENGTH_MAX = 4 * NAME_BYTES_MAX  # A longer text names nothing.
_JMS_PREFIX = re.compile(r"(?:queue|topic)://|/(?:queue|topic|amq/queue)/")
_JMS_SYNTAX = re.compile(rf"[,?\s\x00-\x20]|{_JMS_PREFIX.pattern}")
# Java removes the characters up to the space from a name, and Python all white space.
_BLANKS = "".join(one for one in map(chr, range(0x3001)) if one <= " " or one.isspace())
# Captures the first word of a name, with its separator. A URL or a mail address does not match.
_PLAIN_NAME = re.compile(r"([A-Za-z0-9]{1,200}[._:-])[^@,?/]{0,200}(?<!\s)")
# `exchange/key` or `type://exchange/key`, but no other URL
_EXCHANGE_FORM = re.compile(r"(?:(?:direct|fanout|topic|headers)://)?[^/]+/(?!/)")
# RabbitMQ's direct replies, and ActiveMQ's temporary destinations
_GENERATED = re.compile(r"(?:amq\.rabbitmq\.reply-to|temp-(?:queue|topic)://ID:)[^/]*")
# The first byte of a record's protocol data.
_AMQP, _KAFKA, _SQS = (WireProtocol[name].value for name in ("AMQP", "KAFKA", "SQS"))
# These are bits of the first byte of AMQP's property flags. Each property before `reply_to` is
# listed with the size of its length prefix and its fixed size.
_AMQP_REPLY_TO = 0x02
_AMQP_EARLIER = (
    (0x80, 1, 0),  # content_type
    (0x40, 1, 0),  # content_encoding
    (0x20, 4, 0),  # headers
    (0x10, 0, 1),  # delivery_mode
    (0x08, 0, 1),  # priority
    (0x04, 1, 0),  # correlation_id
)
# A table field `reply-to` with a string or bytes. It captures the low two bytes of their length.
_AMQP_FIELD = re.compile(rb"\x08reply-to[Sx]\x00\x00(?=(..))", re.DOTALL)
_AMQP10_ADDRESS = re.compile(r"/(queues|amq/queue|exchanges?)/([^/]*)(.*)", re.DOTALL)
_SQS_JSON_AT = 18  # the offset of the JSON in SQS's protocol data


class ReplyRule:
    """Denies a batch whose reply address names a topic, a queue or an exchange that the caller can
    neither consume from nor produce to.

    Clients also send addresses that name nothing, as Celery does with every task, and those pass.
    To keep that from revealing which names exist, a missing name is treated like an existing one if
    it is *near* one: they begin with the same word. That still reveals the word. With
    `hides_names`, every address therefore needs a right, whatever exists.
    """

    def __init__(
        self, catalog: TopicCatalog, transient: TransientDirectory, *, hides_names: bool = False
    ) -> None:
        self._hides_names = hides_names
        self._catalog = catalog
        self._transient = transient
        self._directory = DestinationDirectory(catalog, QueueDirectory(catalog), transient)

    def check_record(self, record: bytes, topic: str, context: RequestContext) -> tuple[()]:
        """Checks one serialized record for a topic. Batches are checked in `parts`."""
        return self._check(_reply_addresses(batch_of([record])), topic, context)

    def parts(self, batch: bytes | memoryview) -> Iterator[Rule]:
        """Yields rules that take a batch's topic and cover the batch, each in a bounded time."""
        addresses = _reply_addresses(bytes(batch))
        for first in range(0, len(addresses), _ADDRESSES_PER_PART):
            yield partial(self._check, addresses[first : first + _ADDRESSES_PER_PART])

    def _check(self, addresses: list[str], topic: str, context: RequestContext) -> tuple[()]:
        # An AMQP or SQS responder resolves the address in the namespace of the request's queue.
        target = namespace_of(context.qualify(topic)) or context.namespace
        namespaces = dict.fromkeys((context.namespace, target))
        readings = list(_readings(addresses))  # This also limits the members of all addresses.
        if self._hides_names:
            for address, namespace in product(addresses, namespaces):
                members = address.split(",")
                if not all(self._is_granted(namespace, member, context) for member in members):
                    raise _denial(address, context)
        for (address, name), namespace in product(readings, namespaces):
            for resource in self._resources(namespace, name, "topic" in address):
                if not self._may_use(resource, context):
                    raise _denial(address, context)
        return ()

    def of_settlements(self, request: AckRequest, context: RequestContext) -> tuple[()]:
        """Checks the headers that a consumer adds to its dead letters."""
        letters = (one.dead_letter for one in request.settlements if one.HasField("dead_letter"))
        records = (Record(headers=letter.headers).SerializeToString() for letter in letters)
        with_reply = list(filter(may_name_reply, records))
        if not with_reply:
            return ()
        return self._check(_reply_addresses(batch_of(with_reply)), request.topic, context)

    def _is_granted(self, namespace: str, member: str, context: RequestContext) -> bool:
        """Returns whether the caller has a right on one meaning of a name, existing or not."""
        name, _, options = _amqp10_name(member).strip(_BLANKS).partition("?")
        if prefix := _JMS_PREFIX.match(name):
            name = name[prefix.end() :]
        if "/" in options:  # An AMQP responder may find an exchange in them.
            return False
        if not name or _GENERATED.fullmatch(name):
            return True
        exchange, _, key = name.split("://", 1)[-1].partition("/")
        meanings = [name] if is_topic_name(name) else []
        meanings += self._queue_resources(namespace, exchange or key, must_exist=True)
        with suppress(RequestRefused):  # Nothing can have this name.
            meanings.append(f"{namespace}/{escape(exchange or key)}")
        return any(self._may_use(one, context) for one in meanings)

    def _may_use(self, resource: str, context: RequestContext) -> bool:
        is_exact = resource[-1] != "*"
        if context.has(Permission(Action.CONSUME, resource, via_subscription=is_exact)):
            return True
        is_temporary = False
        if (queue := self._transient.get(resource)) is not None:
            is_temporary = queue.is_temporary and self._catalog.topic_by_name(resource) is None
        return context.has(Permission(Action.PRODUCE, resource, is_temporary=is_temporary))

    def _resources(self, namespace: str, name: str, may_be_topic: bool) -> Iterator[str]:
        """Yields the names that ACL entries have for the things that an address may mean."""
        if is_pattern(name) and "," not in name and not _JMS_PREFIX.match(name):
            # Escaping changes a name after its first word, and `>` also matches no word at all.
            word, dot, _ = literal_start(name).partition(".")
            yield f"{namespace}/{word}{dot}*"
            name = name.partition(".>")[0]
        topic = name if "/" in name else f"{namespace}/{name}"
        if self._catalog.topic_by_name(topic) is not None or self._is_near_topic(namespace, topic):
            yield topic
        yield from self._queue_resources(namespace, name)
        # The messages of a JMS client may go to one of these instead.
        for suffix in (DIRECT_SUFFIX, TOPIC_SUFFIX) if may_be_topic else (DIRECT_SUFFIX,):
            yield from self._queue_resources(namespace, name + suffix, must_exist=True)
        amqp10 = _AMQP10_ADDRESS.fullmatch(name)
        if amqp10 and amqp10[1].startswith("exchange"):
            # Unlike in the form below, the name may contain a slash.
            for exchange in dict.fromkeys((unquote(amqp10[2]), _stomp_unescaped(amqp10[2]))):
                if exchange and self._catalog.exchange(namespace, exchange):
                    yield f"{namespace}/{escape(exchange)}"
        if "/" in name:
            # Spring AMQP reads `exchange/key`, and RabbitMQ's Java client `type://exchange/key`.
            exchange, _, key = name.split("://", 1)[-1].partition("/")
            if not exchange:
                yield from self._queue_resources(namespace, key)
            elif self._catalog.exchange(namespace, exchange) or (
                _EXCHANGE_FORM.match(name) and self._is_near(namespace, exchange)
            ):
                yield f"{namespace}/{escape(exchange)}"

    def _queue_resources(
        self, namespace: str, name: str, *, must_exist: bool = False
    ) -> Iterator[str]:
        """Yields the name under which rights on this queue are granted, if the queue exists or,
        without `must_exist`, if its name is near another."""
        try:
            key = f"{namespace}/{escape(name)}"
        except RequestRefused:  # No queue can have this name.
            return
        if (stored := self._catalog.object_by_name(QUEUE_KIND, key)) is not None:
            topic = self._catalog.topic_by_id(stored.topic_id)
            yield key if topic is None else topic.name
        elif (
            self._catalog.topic_by_name(key) is not None
            or self._transient.get(key) is not None
            or (not must_exist and self._is_near(namespace, name))
        ):
            yield key

    def _is_near_topic(self, namespace: str, topic: str) -> bool:
        """Returns whether the full name of a missing topic must pass for an existing one."""
        topic_namespace, _, name = topic.partition("/")
        if not is_topic_name(topic):
            return False
        if topic_namespace == namespace:
            return self._is_near(namespace, name)
        return self._catalog.has_topics_in(topic_namespace)

    def _is_near(self, namespace: str, name: str) -> bool:
        """Returns whether a topic or a replicated queue begins with the same word."""
        plain = _PLAIN_NAME.fullmatch(name)
        if plain is None or name.startswith(REPLY_PREFIX.removesuffix(".")):
            return False
        return plain[1] == DURABLE_PREFIX or self._directory.has_name_beginning(namespace, plain[1])


def may_name_reply(record: bytes) -> bool:
    """Returns False if `ReplyRule` need not see a serialized record."""
    if _REPLY_TO in record or _JMS_REPLY_TO in record:
        return True
    try:
        columns = RecordColumns.FromString(record)
    except DecodeError:
        return True
    return any(any(_hidden_addresses(data)) for data in columns.protocol_data)


def reply_names(record: bytes) -> set[str]:
    """Returns the names that a responder may read in the reply address of a serialized record."""
    if not may_name_reply(record):
        return set()
    with suppress(RequestRefused):  # It has too many.
        return {name for _, name in _readings(_reply_addresses(batch_of([record])))}
    return set()


def _denial(address: str, context: RequestContext) -> RequestRefused:
    who = context.principal.name
    return denied(f"{who} lacks the right 'consume' on {address[:200]}, named in reply-to")


def _readings(addresses: list[str]) -> Iterator[tuple[str, str]]:
    """Yields (address, name) for each name that a responder may read in an address."""
    budget = REPLY_NAMES_MAX
    for address in addresses:
        for name in _names_in(address):
            budget -= 1 + len(name) // _LENGTH_MAX
            if budget < 0:
                text = f"the reply addresses stand for more than {REPLY_NAMES_MAX} destinations"
                raise RequestRefused("BATCH_TOO_LARGE", text)
            if len(name) <= _LENGTH_MAX:
                yield address, name


def _names_in(address: str) -> Iterator[str]:
    """Yields the address itself, and the names that AMQP 1.0 and ActiveMQ clients read in it.

    For ActiveMQ an address is a comma-separated list, and each hop may remove blanks, a prefix or
    the options from a member.
    """
    yield address
    if (name := _amqp10_name(address)) != address:
        yield from _names_in(name)
    if not _JMS_SYNTAX.search(address):
        return
    for member in address.split(",", REPLY_NAMES_MAX):
        name = member.partition("?")[0].strip(_BLANKS)
        yield name
        while prefix := _JMS_PREFIX.match(name):
            name = name[prefix.end() :].strip(_BLANKS)
            yield from dict.fromkeys((name, _stomp_unescaped(name)))


def _stomp_unescaped(name: str) -> str:
    """Unlike AMQP 1.0, STOMP decodes only this escape in RabbitMQ's addresses."""
    return name.replace("%2F", "/")


def _amqp10_name(address: str) -> str:
    """Converts RabbitMQ's AMQP 1.0 address to the name of a queue, or to `exchange/key`."""
    found = _AMQP10_ADDRESS.fullmatch(address) if len(address) <= _LENGTH_MAX else None
    if found is None:
        return address
    kind, name, rest = map(unquote, found.groups())
    return name + (rest or "/") if kind.startswith("exchange") else name + rest


def _reply_addresses(batch: bytes) -> list[str]:
    """Returns the distinct reply addresses in a batch's headers and protocol data.

    Raises BatchRefused or RequestRefused for a batch that the leader would reject as well.
    """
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
        headers = (parse(Header, one) for one in named)
        values += (header.value for header in headers if header.name == "JMSReplyTo")
    return [value.decode(errors="replace") for value in dict.fromkeys(values)]


def _hidden_addresses(data: bytes) -> Iterator[bytes]:
    """Yields the addresses in a record's protocol data, which any producer can write.

    AMQP 1.0's data is skipped: its adapter ignores it unless the headers show its addresses.
    """
    if data.startswith(_AMQP):
        has_property_flags = data[1:2] != b""
        if has_property_flags and data[1] & _AMQP_REPLY_TO:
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
        # JSON can spell the name with \u escapes. The member "a" has the message attributes.
        with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
            yield json.loads(data[_SQS_JSON_AT:])["a"]["reply-to"]["StringValue"].encode()


def _amqp_property(data: bytes) -> bytes:
    """Returns `reply_to` from AMQP 0-9-1's encoded properties."""
    at = 3  # after the protocol's byte and two bytes of property flags
    for flag, prefix_size, fixed_size in _AMQP_EARLIER:
        if data[1] & flag:
            at += prefix_size + fixed_size + int.from_bytes(data[at : at + prefix_size])
    length = int.from_bytes(data[at : at + 1])
    return data[at + 1 : at + 1 + length]
