"""Checks what the HTTP adapter accepts as bodies, records, queries, hosts and origins."""

import json
import subprocess
import sys
from urllib.parse import parse_qsl

import pytest
from google.protobuf import json_format

from node.base import config
from node.base.rpc.errors import KIND_OF, RequestRefused
from node.base.tls.exposure import exposure_warnings
from node.protocols.connection.descriptors import client_connections_max, listener_connections_max
from node.protocols.http.browser_guard import BrowserGuard
from node.protocols.http.errors import http_status
from node.protocols.http.json_input import DEPTH_MAX, VALUES_MAX, parse_body
from node.protocols.http.proto_json import fill_message, to_json
from node.protocols.http.reading import parse_query
from node.protocols.http.record_format import parse_record
from quorumq.v1 import admin_pb2


def refusal(function, *arguments):
    with pytest.raises(RequestRefused) as raised:
        function(*arguments)
    return raised.value


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        (b"[]", "must be a JSON object"),
        (b'{"a": 1, "a": 2}', "same field twice"),
        (b'{"a": NaN}', "not valid JSON"),
        (b'{"a": "\xff"}', "not valid UTF-8"),
        (b'{"a": "open', "not valid JSON"),
        (b'{"a":' * (DEPTH_MAX + 1) + b"1" + b"}" * (DEPTH_MAX + 1), "nested"),
        (b'{"a":"\\\\","b":' + b"[" * 5_000, "nested"),
        (b'{"a":[' + b"0," * VALUES_MAX + b"0]}", "JSON values"),
        (b'"' * 1_000_000, "JSON values"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_bodies(body, problem):
    assert problem in refusal(parse_body, body).error.message


def test_limits_ignore_the_content_of_strings():
    document = {"a": '[{"\\,' * 2 * VALUES_MAX, "b": "\\"}
    assert parse_body(json.dumps(document).encode()) == document


@pytest.mark.parametrize(
    ("record", "field"),
    [
        ({}, "value"),
        ({"value": 1}, "value"),
        ({"value": "\ud800"}, "value"),
        ({"value": "a", "value_base64": "YQ=="}, "value_base64"),
        ({"value_base64": "a*b="}, "value_base64"),
        ({"value_base64": "é"}, "value_base64"),
        ({"value": "", "\ud800": 1}, "?"),
        ({"value": "", "priority": True}, "priority"),
        ({"value": "", "priority": 10}, "priority"),
        ({"value": "", "ttl_ms": 1.5}, "ttl_ms"),
        ({"value": "", "ttl_ms": 1, "expires_at_ms": 1}, "ttl_ms"),
        ({"value": "", "headers": {"quorumq-own": 1}}, "headers[0].name"),
        ({"value": "", "headers": {"a": 2**63}}, "headers[0].value"),
        ({"value": "", "headers": {"a": []}}, "headers[0].value"),
        ({"value": "", "headers": [{"name": "a", "value": 1, "type": "BOOL"}]}, "headers[0].value"),
        ({"value": "", "headers": [{"name": "a", "type": []}]}, "headers[0].type"),
    ],
)
def test_invalid_records_name_their_field(record, field):
    assert refusal(parse_record, record, "r").error.field_violations[0].field == f"r.{field}"


@pytest.mark.parametrize(
    "query",
    [
        *("max_record=1", "max_records=0", "max_records=1001", "start=1&start=2", "start=first"),
        *("start=1&offsets=0:1", "partition=0&offsets=0:1", "offsets=0", "offsets=0:1,0:2"),
        *("partition=-1", "encoding=hex", "start=²", f"start={'9' * 5_000}"),
    ],
    ids=lambda query: query[:30],
)
def test_invalid_queries(query):
    assert refusal(parse_query, parse_qsl(query)).reason == "BAD_REQUEST"


def test_messages_agree_with_the_protobuf_library():
    request = admin_pb2.AlterSubscriptionRequest(
        topic="é",
        config={"kind": "SUBSCRIPTION_KIND_QUEUE", "lease_ms": 0, "retry_delay_ms": 2**53 - 1},
        update_mask={"paths": ["lease_ms", "retry_delay_ms"]},
    )
    for document in (json_format.MessageToDict(request), to_json(request)):
        parsed = admin_pb2.AlterSubscriptionRequest()
        fill_message(parsed, document)
        assert parsed == request
    assert json_format.ParseDict(to_json(request.config), type(request.config)()) == request.config


@pytest.mark.parametrize(
    ("document", "field"),
    [
        ({"topics": "a"}, "topics"),
        ({"by": "YESTERDAY"}, "by"),
        ({"queries": [None]}, "queries[0]"),
        ({"queries": [{"partition": 2**32}]}, "queries[0].partition"),
        ({"queries": [{"start": {"offset": 1, "latest": {}}}]}, "queries[0].start.latest"),
        ({"topic_id": "a", "topicId": "b"}, "topicId"),
    ],
)
def test_invalid_messages_name_their_field(document, field):
    refused = refusal(fill_message, admin_pb2.ListOffsetsRequest(), document)
    assert refused.error.field_violations[0].field == field


def test_statuses_agree_with_the_policy_of_each_reason():
    for reason, kind in KIND_OF.items():
        status = http_status(RequestRefused(reason, ""))
        assert status in (429, 503) or not kind.retriable, reason
        assert status in (500, 504) or kind.outcome_known, reason


def test_hosts():
    guard = BrowserGuard(["mq.example.com", "*.internal.example"])
    for host in ("127.0.0.1:1", "[::1]:80", "LOCALHOST", "mq.example.com.", "a.internal.example:9"):
        guard.check_host({"Host": host})
    for host in (
        *("", "example.com", "localhost.example", "127.0.0.1.example", "xinternal.example"),
        *("mq.example.com.other.example", "localhost@other.example", "localhost:x", "\udcff"),
    ):
        assert refusal(guard.check_host, {"Host": host}).reason == "PERMISSION_DENIED"


def test_only_the_browser_can_vouch_for_an_origin_that_differs_from_the_host():
    guard = BrowserGuard(["mq.example.com"])
    proxied = {"Host": "10.0.0.1:9480", "Origin": "https://mq.example.com"}
    guard.check_origin(proxied | {"Sec-Fetch-Site": "same-origin"})
    for headers in (
        proxied,
        proxied | {"Sec-Fetch-Site": "cross-site"},
        proxied | {"Sec-Fetch-Site": "same-origin", "Origin": "https://rebound.example"},
        proxied | {"Origin": "http://10.0.0.1:3000"},
    ):
        assert refusal(guard.check_origin, headers).reason == "PERMISSION_DENIED"


def test_settings(tmp_path):
    def load(**settings):
        return config.load({"node_id": 1, "data_dir": tmp_path, **settings}, {})

    assert load().http_listen == ""
    assert load(http_allowed_hosts="A.b, *.c").http_allowed_hosts == ("a.b", "*.c")
    assert load(http_allowed_hosts=["*"], auth_mode="required").http_allowed_hosts == ("*",)
    for hosts in ("*", "a.b:80", "https://a.b", "*b"):
        with pytest.raises(config.ConfigError, match="http_allowed_hosts"):
            load(http_allowed_hosts=hosts)
    with pytest.raises(config.ConfigError, match="same port"):
        load(http_listen="0.0.0.0:9400")
    assert list(exposure_warnings(load(http_listen="127.0.0.1:9480"))) == []
    plaintext, anonymous = exposure_warnings(load(http_listen="0.0.0.0:9480"))
    assert "(http_listen) accepts plaintext" in plaintext
    assert "(http_listen) accepts clients without credentials" in anonymous


@pytest.mark.parametrize("open_files", [1_024, 4_096, 1 << 20])
def test_http_connections_come_out_of_the_clients_descriptors(open_files):
    http = listener_connections_max(open_files, {"http": 1_024})["http"]
    grpc = client_connections_max(open_files, 0, taken=http)
    assert 0 < http <= grpc
    assert http + grpc == client_connections_max(open_files, 0)


@pytest.mark.longer
def test_neither_commands_nor_nodes_import_aiohttp_at_startup():
    code = (
        "import sys, node.cli.root, node.cli.nodes.dev, node.server.node;"
        " sys.exit('aiohttp' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
