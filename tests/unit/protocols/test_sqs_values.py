"""Checks the validation of SQS attributes, and the records that messages are stored as."""

import json
import struct
import uuid

import pytest

from node.base.work.steps import completed
from node.protocols.sqs import queue_attributes
from node.protocols.sqs.errors import SqsError
from node.protocols.sqs.identifiers import new_uuid
from node.protocols.sqs.message_attributes import NameFilter, md5_of_attributes, parse_attributes
from node.protocols.sqs.messages import SqsMessage, from_record, to_record
from quorumq.v1 import records_pb2 as pb


def text(value, data_type="String"):
    return {"DataType": data_type, "StringValue": value}


def read(record):
    return completed(from_record(record, "default/jobs", 0, 0)).message


def test_identifiers_are_version_4_uuids():
    for identifier in (new_uuid() for _ in range(50)):
        assert str(uuid.UUID(identifier, version=4)) == identifier


@pytest.mark.parametrize(
    ("attributes", "digest"),
    [
        (
            {"Help.Me": text("Me"), "Hello": text("There"), "General": text("Kenobi")},
            "4c360f3fdafd970e05fae2f149d997f5",
        ),
        (
            {"timestamp": text("1493147359900", "Number.java.lang.Long")},
            "2e2e4876d8e0bd6b8c2c8f556831c349",
        ),
    ],
)
def test_digests_equal_published_ones(attributes, digest):
    """The values are those in the test suites of LocalStack and moto."""
    assert md5_of_attributes(parse_attributes(attributes)) == digest


@pytest.mark.parametrize(
    "attributes",
    [
        *({name: text("a")} for name in ("", "a b", ".a", "a.", "a..b", "aWs.a", "a" * 257)),
        *({"a": text("1", kind)} for kind in ("", "Text", "string", "String.", "Binary")),
        *({"a": text(value)} for value in ("", "\x08", "\uffff")),
        *({"a": text(n, "Number")} for n in ("x", "NaN", " 1", "1" * 39, "1e127", "1e-129", "١")),
        {"a": text("1", "String." + "a" * 250)},
        {"a": {"DataType": "Binary", "BinaryValue": "A"}},
        {"a": {"DataType": "Binary", "BinaryValue": "é"}},
        {"a": text("a") | {"BinaryValue": "AA=="}},
        {str(number): text("a") for number in range(11)},
    ],
)
def test_invalid_message_attributes_are_refused(attributes):
    with pytest.raises(SqsError, match=r"^InvalidParameterValue"):
        parse_attributes(attributes)


def test_names_are_selected_exactly_or_by_prefix():
    names = ["bar", "bar.a", "bark", "foo"]
    for patterns, expected in (
        ([], []),
        (["bar", "fo"], ["bar"]),
        (["bar.*"], names[:3]),
        *(([everything], names) for everything in ("All", "*", ".*")),
    ):
        assert [name for name in names if name in NameFilter(patterns)] == expected


@pytest.mark.parametrize(
    ("number", "header_type"),
    [
        *((n, pb.HEADER_TYPE_INT64) for n in ("0", "-5", str(2**63 - 1))),
        *((n, pb.HEADER_TYPE_DOUBLE) for n in ("0.5", "-0.0", "1e+100")),
        *((n, pb.HEADER_TYPE_STRING) for n in ("007", "-0", "1.50", "1e3", str(2**63), "9" * 38)),
    ],
)
def test_a_number_keeps_its_text(number, header_type):
    message = SqsMessage(b"a", parse_attributes({"n": text(number, "Number")}), bytes(16))
    record = to_record(message, sent_at_ms=1, is_fifo=False)
    assert record.headers[0].type == header_type
    assert read(record) == message


def test_the_stored_format_stays_readable():
    long_name = "n" * 201
    details = {
        "t": {"a": "String.x"},
        "a": {long_name: {"StringValue": "2", "DataType": "String"}},
        "s": "alice",
        "d": "once",
        "x": "Root=1",
    }
    record = pb.Record(
        key=b"group",
        value=b"body",
        timestamp_ms=5,
        headers=[pb.Header(name="a", value=b"1", type=pb.HEADER_TYPE_STRING)],
        protocol_data=b"\x01\x010123456789abcdef" + json.dumps(details, separators=",:").encode(),
    )
    attributes = parse_attributes({"a": text("1", "String.x"), long_name: text("2")})
    message = SqsMessage(
        b"body", attributes, b"0123456789abcdef", "group", "once", "Root=1", "alice"
    )
    assert read(record) == message
    assert to_record(message, sent_at_ms=5, is_fifo=True) == record


def test_headers_of_other_protocols_become_attributes():
    headers = [
        ("bool", b"\x01", pb.HEADER_TYPE_BOOL),
        ("bool", b"\x00", pb.HEADER_TYPE_BOOL),
        ("time", (5).to_bytes(8, "big"), pb.HEADER_TYPE_TIMESTAMP_MS),
        ("inf", struct.pack(">d", float("inf")), pb.HEADER_TYPE_DOUBLE),
        ("control", b"\x00", pb.HEADER_TYPE_STRING),
        ("null", None, pb.HEADER_TYPE_STRING),
        ("no name", b"a", pb.HEADER_TYPE_STRING),
    ]
    record = pb.Record(key="é b".encode())
    for name, value, kind in headers:
        record.headers.add(name=name, value=value, type=kind)
    message = read(record)
    assert (message.body, message.group_id) == (b"", "%C3%A9%20b")
    assert {name: one.on_wire() for name, one in message.attributes.items()} == {
        "bool": text("true"),
        "time": text("5", "Number"),
        "inf": text("inf"),
        "control": {"DataType": "Binary", "BinaryValue": "AA=="},
    }


@pytest.mark.parametrize(
    "details",
    [b"{", b"[]", b'{"s":1,"t":[],"a":1}', b'{"x":"\\u0000","t":{"a":"Number"},"a":{"b":{"c":1}}}'],
)
def test_forged_details_are_ignored(details):
    header = pb.Header(name="a", value=b"x", type=pb.HEADER_TYPE_STRING)
    record = pb.Record(value=b"b", headers=[header], protocol_data=b"\1\1" + bytes(16) + details)
    assert read(record) == SqsMessage(b"b", parse_attributes({"a": text("x")}), bytes(16))


@pytest.mark.parametrize(
    ("code", "attributes"),
    [
        *(
            ("InvalidAttributeName", {name: "true"})
            for name in ("Colour", "QueueArn", "FifoQueue", "DeduplicationScope")
        ),
        ("InvalidAttributeName", {"KmsMasterKeyId": "a", "SqsManagedSseEnabled": "true"}),
        *(("InvalidAttributeValue", {"DelaySeconds": n}) for n in ("", "901", "1.0", "9" * 5000)),
        ("InvalidAttributeValue", {"MessageRetentionPeriod": "59"}),
        ("InvalidAttributeValue", {"SqsManagedSseEnabled": "yes"}),
        *(
            ("InvalidAttributeValue", {"Policy": policy})
            for policy in ("[]", "{", '{"a":' * 900 + "1" + "}" * 900, f'{{"a":"{"a" * 20480}"}}')
        ),
        *(
            ("InvalidParameterValue", {"RedrivePolicy": json.dumps(policy)})
            for policy in (
                {"maxReceiveCount": 1},
                {"deadLetterTargetArn": 1, "maxReceiveCount": 1},
                *({"deadLetterTargetArn": "a", "maxReceiveCount": n} for n in (0, 1001, True, "x")),
            )
        ),
        *(
            ("InvalidParameterValue", {"RedriveAllowPolicy": json.dumps(policy)})
            for policy in (
                {"redrivePermission": "some"},
                {"redrivePermission": "byQueue"},
                {"redrivePermission": "denyAll", "sourceQueueArns": ["arn:"]},
                {"redrivePermission": "byQueue", "sourceQueueArns": ["arn:"] * 11},
            )
        ),
    ],
    ids=lambda value: str(value)[:60],
)
def test_invalid_queue_attributes_are_refused(code, attributes):
    with pytest.raises(SqsError, match=f"^{code}: "):
        queue_attributes.normalized(attributes, is_fifo=False)
