"""Checks that long messages, which are handled in steps, equal what kafka-python makes of them."""

import pytest
from kafka.protocol.admin import CreateTopicsRequest
from kafka.protocol.consumer import FetchRequest
from kafka.protocol.metadata import MetadataResponse
from kafka.protocol.producer import ProduceRequest, ProduceResponse

from node.base.work.steps import completed
from node.protocols.kafka.codec import long_body, parse_request
from node.protocols.kafka.long_messages import ResponseEncoder, count_elements
from node.protocols.kafka.request_check import STEP_ELEMENTS, MalformedRequest
from node.protocols.kafka.routes import KafkaRoute


def filled(kind, version, lengths):
    """The arrays at each depth have the next of the lengths."""
    values = {}
    for field in kind._struct.untagged_fields(version):
        count, *rest = lengths or [1]
        if field.is_struct_array():
            values[field.name] = [filled(field.data_class, version, rest)] * count
        elif field.is_array():
            values[field.name] = list(range(count))
        elif field.type_str in ("string", "records"):
            values[field.name] = "é" if field.type_str == "string" else b"batch"
    return kind(**values)


LENGTHS = pytest.mark.parametrize("lengths", [[STEP_ELEMENTS + 1], [2, STEP_ELEMENTS + 1]], ids=str)


@LENGTHS
@pytest.mark.parametrize(
    ("kind", "version"),
    [(ProduceRequest, 3), (ProduceRequest, 12), (FetchRequest, 11), (CreateTopicsRequest, 7)],
)
def test_a_long_request_is_decoded_in_steps(kind, version, lengths):
    request = filled(kind, version, lengths)
    request.API_VERSION = version
    request.with_header(correlation_id=1, client_id="test")
    frame = bytes(request.encode(header=True))
    routes = {kind.API_KEY: KafkaRoute(kind, version, version, None)}
    parsed = parse_request(frame, routes)
    assert parsed.is_long
    assert len(list(long_body(parsed))) > STEP_ELEMENTS
    assert completed(long_body(parsed)).encode(version) == request.encode()
    for end in (len(frame) // 2, len(frame) - 1):
        with pytest.raises(MalformedRequest):
            completed(long_body(parse_request(frame[:end], routes)))


@LENGTHS
@pytest.mark.parametrize(
    ("kind", "version"), [(ProduceResponse, 8), (ProduceResponse, 12), (MetadataResponse, 12)]
)
def test_a_long_response_is_encoded_in_steps(kind, version, lengths):
    response = filled(kind, version, lengths)
    assert count_elements(response) > STEP_ELEMENTS
    encoder = ResponseEncoder(version, is_flexible=kind.flexible_version_q(version))
    assert b"".join(completed(encoder.steps(response))) == response.encode(version)
