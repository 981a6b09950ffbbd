"""Checks the steps in which large gRPC requests are counted and large JSON is encoded."""

import json

import pytest

from node.base.records.deaths import parse_deaths
from node.base.rpc.errors import RequestRefused
from node.base.work.steps import completed
from node.protocols.grpc.request_size import check_request
from node.protocols.http import json_output
from quorumq import methods
from quorumq.v1.queues_pb2 import Death, DeathHistory
from quorumq.v1.records_pb2 import Record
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


def test_a_made_up_death_history_is_not_parsed():
    def parsed(deaths):
        return parse_deaths(DeathHistory(deaths=deaths).SerializeToString())

    assert len(parsed([Death(queue="q" * 200, routing_keys=["k" * 200] * 5)] * 100).deaths) == 100
    assert parsed([Death()] * 1_000) is None
    assert parsed([Death(routing_keys=[""] * 50_000)]) is None
