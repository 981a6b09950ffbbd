"""Fuzzes both request formats of SQS, and the conversion of records into messages."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree

from google.protobuf.message import DecodeError

from node.base.work.steps import completed
from node.protocols.sqs import queue_attributes, tag_rules
from node.protocols.sqs.errors import SqsError
from node.protocols.sqs.exchange import SqsRequest, error_response, result_response
from node.protocols.sqs.message_attributes import parse_attributes
from node.protocols.sqs.messages import SqsMessage, from_record, to_record
from node.protocols.sqs.protocol import parse_request
from node.protocols.sqs.sending import parse_message
from node.protocols.sqs.shapes import REQUESTS, Parameters
from quorumq.v1.records_pb2 import HEADER_TYPE_DOUBLE, Header, Record
from tests.fuzz.target import FuzzTarget

_XML_REQUEST = SqsRequest("POST", "/", "", "", "", b"", "")
_ATTRIBUTES = {
    "a": {"DataType": "Number.int", "StringValue": "-12"},
    "b": {"DataType": "Number", "StringValue": "0.5"},
    "quorumq-c": {"DataType": "Binary", "BinaryValue": "AP8="},
    "x-quorumq-exchange": {"DataType": "Binary", "BinaryValue": "AP8="},
}
_QUEUE_ATTRIBUTES = {
    "DelaySeconds": "5",
    "RedrivePolicy": '{"deadLetterTargetArn":"arn:","maxReceiveCount":"3"}',
    "RedriveAllowPolicy": '{"redrivePermission":"byQueue","sourceQueueArns":["arn:"]}',
}


def check_json(data: bytes) -> bool:
    """The input is an operation's name, a line feed, and a body."""
    name, _, body = data.partition(b"\n")
    target = "AmazonSQS." + name.decode(errors="surrogateescape")
    return _check(SqsRequest("POST", "/", "", target, "", body, ""))


def check_query(data: bytes) -> bool:
    return _check(SqsRequest("POST", "/", "", "", "", data, ""))


def _check(request: SqsRequest) -> bool:
    """Whatever is accepted must be stored faithfully, and every response must be well-formed."""
    try:
        operation, parameters = completed(parse_request(request))
        assert parameters.keys() <= REQUESTS[operation].keys()
        if operation.startswith("SendMessage"):
            for entry in parameters.get("Entries", [parameters]):
                _check_message(parse_message(entry)[0])
        elif operation == "CreateQueue":
            attributes = queue_attributes.normalized(parameters.get("Attributes", {}), is_fifo=True)
            assert queue_attributes.normalized(attributes, is_fifo=True) == attributes
            _check_xml({"Attributes": attributes})
            _check_xml({"Tags": tag_rules.merged({}, parameters.get("tags", {}), "queue")})
    except SqsError as error:
        response = error_response(request, error)
    else:
        return True
    assert 400 <= response.status < 500
    assert len(response.body) < 20_000
    (json.loads if request.is_json else ElementTree.fromstring)(response.body)
    return False


def _check_message(message: SqsMessage) -> None:
    message.message_id = bytes(16)
    record = to_record(message, sent_at_ms=1, is_fifo=False)
    assert completed(from_record(record, "topic", 0, 0)).message == message
    _check_record(record)


def check_record(data: bytes) -> bool:
    """The input is a record of any producer, which must become a valid message."""
    try:
        record = Record.FromString(data)
    except DecodeError:
        return False
    if any(header.name.startswith("quorumq-") for header in record.headers):
        return False  # The broker refuses these.
    _check_record(record)
    return True


def _check_record(record: Record) -> None:
    stored = completed(from_record(record, "topic", 0, 0))
    message = stored.message
    assert len(message.message_id) == 16
    attributes = {name: attribute.on_wire() for name, attribute in message.attributes.items()}
    for name, value in attributes.items():
        assert parse_attributes({name: value})[name] == message.attributes[name]
    texts = message.group_id + message.sender + message.deduplication_id + message.trace_header
    document = _check_xml({"Body": stored.text, "Id": texts, "MessageAttributes": attributes})
    assert document.findtext(".//{*}Body", "").encode() == message.body


def _check_xml(result: Parameters) -> ElementTree.Element:
    return ElementTree.fromstring(completed(result_response(_XML_REQUEST, "Any", result)).body)


def _json_seeds() -> list[bytes]:
    message = {"MessageBody": "a\r<é", "MessageGroupId": "g", "MessageAttributes": _ATTRIBUTES}
    requests: dict[str, dict[str, Any]] = {
        "SendMessage": message,
        "SendMessageBatch": {"Entries": [{"Id": "1", "DelaySeconds": 1, **message}]},
        "ReceiveMessage": {"QueueUrl": "a", "AttributeNames": ["All"], "WaitTimeSeconds": 1},
        "CreateQueue": {"QueueName": "a", "Attributes": _QUEUE_ATTRIBUTES, "tags": {"a": "b"}},
    }
    return [f"{name}\n{json.dumps(body)}".encode() for name, body in requests.items()]


def _query_seeds() -> list[bytes]:
    message = {"MessageBody": "a\r<é", "MessageDeduplicationId": "d"}
    for number, (name, value) in enumerate(_ATTRIBUTES.items(), 1):
        message[f"MessageAttribute.{number}.Name"] = name
        message |= {f"MessageAttribute.{number}.Value.{key}": text for key, text in value.items()}
    queue = {"Tag.Key": "a", "Tag.Value": "b"}
    for number, (name, text) in enumerate(_QUEUE_ATTRIBUTES.items(), 1):
        queue |= {f"Attribute.{number}.Name": name, f"Attribute.{number}.Value": text}
    entry = {f"SendMessageBatchRequestEntry.1.{name}": text for name, text in message.items()}
    requests = {
        "SendMessage": message,
        "SendMessageBatch": entry,
        "ReceiveMessage": {"AttributeName.1": "All", "WaitTimeSeconds": "1"},
        "CreateQueue": queue,
    }
    return [urlencode({"Action": name, **fields}).encode() for name, fields in requests.items()]


def _record_seeds() -> list[bytes]:
    message = SqsMessage(b"a", parse_attributes(_ATTRIBUTES), bytes(16), "g", "d", "Root=1", "me")
    header = Header(name="real", value=b"\x7f\xf8" + bytes(6), type=HEADER_TYPE_DOUBLE)
    native = Record(key=b"\xff ", value=b"\x00", dedup_id="d", headers=[header])
    sent = to_record(message, sent_at_ms=1, is_fifo=False)
    return [sent.SerializeToString(), native.SerializeToString()]


_NAMES = [name.encode() for name in (*REQUESTS, *sorted(queue_attributes.WRITABLE))]
JSON = FuzzTarget(check_json, _json_seeds, [*_NAMES, b"null", b"\\u0000", b"1e400"])
QUERY = FuzzTarget(check_query, _query_seeds, [*_NAMES, b"%00", b"%5C", b".1.", b".Value"])
RECORD = FuzzTarget(check_record, _record_seeds, is_protobuf=True)
