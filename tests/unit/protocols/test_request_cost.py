"""Checks the steps in which large gRPC requests are counted and large JSON is encoded."""

import json
from base64 import b64encode

import pytest

from node.base.records.batches import batch_of
from node.base.records.deaths import parse_deaths
from node.base.records.ingest import BatchLimits, ingest
from node.base.rpc.errors import RequestRefused
from node.base.work.budget import LARGE_BYTES
from node.base.work.steps import completed
from node.protocols.activemq.stomp.frames import Version, frame_steps
from node.protocols.grpc.request_size import check_request
from node.protocols.http import json_output
from node.protocols.sqs.messages import from_record
from node.v1.command_pb2 import Columns
from quorumq import methods
from quorumq.v1.queues_pb2 import Death, DeathHistory
from quorumq.v1.records_pb2 import Record, RecordBatch
from quorumq.v1.routing_pb2 import PublishRequest
from quorumq.v1.transactions_pb2 import TransactRequest


def test_lists_within_lists_are_counted_together():
    publish = PublishRequest(records=[Record()] * 1_000)
    completed(check_request(methods.PUBLISH.path, publish.SerializeToString()))
    request = TransactRequest(publishes=[publish] * 200).SerializeToString()
    with pytest.raises(RequestRefused, match="records: has too many items in all"):
        completed(check_request(methods.TRANSACT.path, request))
    with pytest.raises(RequestRefused, match="records: has more than 20000 items"):
        completed(check_request(methods.PUBLISH.path, b"\x1a\x00" * 1_000_000))


def test_a_large_document_is_encoded_in_pieces_with_the_same_result():
    text = '\0"é😀' * 200_000
    records = [{"value": text, "headers": [{"value": text}, {}], "key": None}, [], 1.5]
    document = {"records": records, "offsets": {"0": 1}}
    assert json_output.encode(document, 1 << 20) == json_output.encode(document)
    assert json.loads(json_output.encode(document, 1 << 20)) == document
    assert max(map(len, json_output._pieces(document, 0))) < len(text)


def test_a_long_list_of_small_items_is_encoded_with_the_same_result():
    items = [{"name": f"é{number}", "members": [1, 2]} for number in range(1_000)]
    assert json_output.encode(items, 300 * len(items)) == json_output.encode(items)


def test_a_made_up_death_history_is_not_parsed():
    def parsed(deaths):
        return parse_deaths(DeathHistory(deaths=deaths).SerializeToString())

    assert len(parsed([Death(queue="q" * 200, routing_keys=["k" * 200] * 5)] * 100).deaths) == 100
    assert parsed([Death()] * 1_000) is None
    assert parsed([Death(routing_keys=[""] * 50_000)]) is None


def test_a_large_record_gets_the_same_batch_and_columns():
    record = Record(value=bytes(LARGE_BYTES), priority=3)
    batch = batch_of([record.SerializeToString()])
    assert batch == RecordBatch(record_count=1, records={"records": [record]}).SerializeToString()
    append, _ = ingest(batch, BatchLimits(16 << 20, 16 << 20), has_producer=False)
    assert Columns.FromString(append.columns) == Columns(priorities=b"\3")


@pytest.mark.parametrize("size", [1, 400_001])
def test_base64_in_pieces_has_the_same_result(size):
    value = b"\xff" * size
    frame = completed(frame_steps("MESSAGE", {"a": value}, b"", Version.V1_2))
    assert frame == b"MESSAGE\na:%b\n\n\0\n" % b64encode(value)
    assert completed(from_record(Record(value=value), "t", 0, 0)).message.body == b64encode(value)
