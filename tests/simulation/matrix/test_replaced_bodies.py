"""Tests that a message of any protocol reaches consumers of every protocol with its new body."""

import asyncio
import zlib

import pytest

from node.base.filters.jms_fields import JmsFields, write_fields
from node.base.rpc.errors import RequestRefused
from node.protocols.activemq.destinations.message import BodyType
from node.protocols.amqp10.conversion import stored
from node.protocols.bodies import replacement_of
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE
from tests.simulation.api.declared import declared
from tests.simulation.consume.move_harness import move_request
from tests.simulation.consume.redrive_harness import SUCCEEDED, ended
from tests.simulation.matrix import receivers
from tests.simulation.matrix.clients import with_every_client
from tests.simulation.matrix.creators import Queue
from tests.simulation.matrix.senders import SENDERS

QUEUE = Queue("q", "q")


@pytest.mark.longer
@pytest.mark.parametrize("kind", receivers.RECEIVERS)
@with_every_client
async def test_every_consumer_decodes_the_new_body(clients, *, kind):
    await declared(clients.cluster)
    texts = [f"{send.__name__} {'long ' * 60}" for send in SENDERS]
    for send in SENDERS:
        await send(clients, QUEUE, "wrong")
    await asyncio.sleep(0.5)
    for offset, text in enumerate(texts):
        request = move_request("q", "queue", to=("q", "queue"), at=[offset], value=text.encode())
        started = (await clients.api.admin.redrive(request, ANYONE)).operation
        assert (await ended(clients.cluster, started)).state == SUCCEEDED
    async with kind(clients, QUEUE) as receiver:
        assert await receiver.drain() == texts


def jms(body_type):
    record = Record(value=b"old")
    write_fields(record, JmsFields(adapter_data=bytes([body_type])))
    return record


def typed(value, content_type=b"application/json"):
    return Record(value=value, headers=[{"name": "content-type", "value": content_type}])


def amqp10(form):
    return Record(value=b"old", protocol_data=stored.PROTOCOL + form)


@pytest.mark.parametrize(
    ("record", "value", "text"),
    [
        (jms(BodyType.TEXT), b"\xff", "UTF-8"),
        (jms(BodyType.MAP), b"{}", "text or bytes"),
        (amqp10(stored.TEXT_FORMS[0]), b"\xff", "UTF-8"),
        (amqp10(stored.ENCODED_FORM), b"plain", "encoded AMQP 1.0 sections"),
        (amqp10(stored.COPIED_FORM), b"plain", "other sections"),
        (Record(protocol_data=b"\x01\x01" + bytes(16)), b"", "cannot be empty"),
        (Record(value=b'{"a":"b"}', protocol_data=b"\x04J"), b'{"a":1}', "object of strings"),
        (typed(b"[]"), b"[1,", "not valid JSON"),
        (typed(b"[1,"), b"[1,,", "not valid JSON"),
        (typed(b"7", b"Application/CloudEvents+JSON; charset=utf-8"), b"x", "not valid JSON"),
        (typed(b"[]"), b"[NaN]", "not valid JSON"),
        (typed(b"[]"), "[]".encode("utf-8-sig"), "without a BOM"),
        (typed(b"[NaN]"), '["é"]'.encode("cp1252"), "not valid JSON"),
        (Record(value=b"{}"), b'{"a":1,}', "not valid JSON: .* column"),
        (Record(value=b"[%b0]" % (b"0," * 600_000)), b"[1,", "not valid JSON"),
        (Record(value=b"{}"), "{}".encode("utf-16-le"), "JSON in utf-16-le"),
        (Record(value=b'{"broken":'), "{}".encode("utf-16"), "JSON in utf-16"),
        (Record(value=b"17"), "18".encode("utf-8-sig"), "without a BOM"),
    ],
)
def test_a_body_that_consumers_could_not_decode_is_refused(record, value, text):
    with pytest.raises(RequestRefused, match=text):
        replacement_of(record, value)


@pytest.mark.parametrize(
    ("record", "value"),
    [
        (typed(b"[1,"), b'["\xc3\xa9", %d]\r\n' % 10**30),
        (typed(b"[NaN]"), b"[NaN, 1]"),
        (typed("[]".encode("utf-8-sig")), b"[]"),
        (typed("[]".encode("utf-16")), "[1]".encode("utf-16")),
        (typed(zlib.compress(b"[]")), zlib.compress(b"[1]")),
        (typed(b"1\n2\n", b"application/jsonl"), b"1\n3\n"),
        (Record(value=b"[INFO] started"), b"[INFO] stopped"),
        (Record(value=b"17"), b"17a"),
    ],
)
def test_a_body_in_the_format_of_the_original_is_accepted(record, value):
    assert replacement_of(record, value).value == value


def test_a_body_keeps_its_type():
    text = jms(BodyType.TEXT)
    assert replacement_of(text, "é".encode()).protocol_data == text.protocol_data
    grown = replacement_of(amqp10(stored.TEXT_FORMS[0]), b"x" * 256)
    assert grown.protocol_data == stored.PROTOCOL + stored.TEXT_FORMS[1]
