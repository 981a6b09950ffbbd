"""Produces, reads, pulls, settles and administers over HTTP, on three real nodes."""

import asyncio
import json

import pytest

from node.cli.messages.produce_input import parse_record
from node.protocols.http.administration import unary_methods
from tests.integration.http_client import HttpCaller, post_head, raw_connection
from tests.integration.metrics import get, metrics
from tests.integration.watching import until_none

JSON = {"Content-Type": "application/json"}
HEADERS = [
    {"name": "text", "value": "grüße", "type": "STRING"},
    {"name": "count", "value": -3, "type": "INT64"},
    {"name": "huge", "value": str(2**63 - 1), "type": "INT64"},
    {"name": "ratio", "value": "NaN", "type": "DOUBLE"},
    {"name": "flag", "value": False, "type": "BOOL"},
    {"name": "at", "value": 1_700_000_000_000, "type": "TIMESTAMP_MS"},
    {"name": "raw", "value_base64": "/wA=", "type": "BYTES"},
    {"name": "raw", "value": None, "type": "STRING"},
]


@pytest.fixture
def http(cluster):
    return HttpCaller(cluster.nodes[1])


def values(page):
    return [record["value"] for record in page["records"]]


def after(page):
    return "offsets=" + ",".join(f"{p}:{offset}" for p, offset in page["next_offsets"].items())


async def until_calls(node, count):
    async def differs():
        return (await metrics(node))["quorumq_calls"] != count

    await until_none(differs)


async def test_records_keep_their_content(http, client, topic):
    await http.call("admin/CreateTopic", name=topic, config={"partitions": 1})
    sent = [
        {"key": "k", "value": "<b>é</b>\0", "headers": HEADERS, "subject": "a.b", "priority": 3},
        {"key": "", "value": "", "timestamp_ms": 5, "dedup_id": "once"},
        {"key": None, "value": None},
        {"key_base64": "/w==", "value_base64": "gIE="},
    ]
    await http.call(f"topics/default%2F{topic}/records", records=sent)
    read = (await http.get(f"topics/{topic}/records")).body["records"]
    assert [{name: got[name] for name in one} for one, got in zip(sent, read, strict=True)] == sent
    by_grpc = [await client.admin.get_record(topic, 0, offset) for offset in range(4)]
    assert [one.value for one in by_grpc] == ["<b>é</b>\0".encode(), b"", None, b"\x80\x81"]
    assert by_grpc[0].header_map["huge"] == 2**63 - 1
    by_cli = [parse_record(json.dumps(one).encode()) for one in read]
    assert [(one.key, one.value) for one in by_cli] == [(one.key, one.value) for one in by_grpc]

    encoded = (await http.get(f"topics/{topic}/records?encoding=base64&start=1")).body["records"]
    assert [one.get("value_base64") for one in encoded] == ["", None, "gIE="]
    again = (await http.call(f"topics/{topic}/records", records=read))["results"]
    assert [(one["offset"], one["duplicate"]) for one in again] == [
        *((4, False), (1, True), (5, False), (6, False))
    ]


async def test_pages_cover_every_record_once(http, topic):
    path = f"topics/{topic}/records"
    await http.call("admin/CreateTopic", name=topic, config={"partitions": 5})
    await http.call(path, records=[{"key": str(n), "value": str(n)} for n in range(250)])
    page = (await http.get(f"{path}?max_records=7")).body
    assert (len(page["records"]), len(page["next_offsets"])) == (7, 5)
    seen = values(page)
    while page["more"]:
        page = (await http.get(f"{path}?{after(page)}&max_bytes=1")).body
        seen += values(page)
    assert sorted(map(int, seen)) == list(range(250))

    ends = page["next_offsets"]
    for query in ("start=latest", f"start_time_ms={2**50}"):
        empty = (await http.get(f"{path}?{query}")).body
        assert empty == {"records": [], "next_offsets": ends, "more": False, "errors": []}
    tail = (await http.get(f"{path}?start=-2&partition=3&partition=4")).body["records"]
    assert {(one["partition"], ends[str(one["partition"])] - one["offset"]) for one in tail} == {
        *((3, 1), (3, 2), (4, 1), (4, 2))
    }
    assert (await http.get(f"{path}?start=9999")).refusal == (400, "OFFSET_OUT_OF_RANGE")
    assert (await http.get(f"{path}?partition=5")).refusal == (404, "PARTITION_NOT_FOUND")
    assert (await http.get("topics/missing/records")).refusal == (404, "TOPIC_NOT_FOUND")


async def test_pages_follow_the_append_times_of_all_partitions(http, topic):
    path = f"topics/{topic}/records"
    await http.call("admin/CreateTopic", name=topic, config={"partitions": 3})
    stored = []
    for partition, count in [(2, 9), (0, 1), (1, 30), (2, 2), (0, 12), (1, 1), (2, 5)]:
        answer = await http.call(path, records=[{"value": "x" * 50}] * count, partition=partition)
        stored += answer["results"]

    def places(records):
        return [(one["append_time_ms"], one["partition"], one["offset"]) for one in records]

    for limit in ("max_records=7", "max_bytes=700", "max_records=1000"):
        page = (await http.get(f"{path}?{limit}")).body
        seen = page["records"]
        while page["more"]:
            page = (await http.get(f"{path}?{after(page)}&{limit}")).body
            seen += page["records"]
        assert places(seen) == sorted(places(stored))
    tail = places((await http.get(f"{path}?start=-3")).body["records"])
    assert (len(tail), tail) == (9, sorted(tail))


async def test_a_job_is_retried_released_extended_and_dead_lettered(cluster, http, topic):
    await http.call("admin/CreateTopic", name="dead")
    pull = await http.create_queue(topic, partitions=3, dead_letter_topic="dead")
    other = HttpCaller(cluster.nodes[2])

    async def settle(record, action, **details):
        answer = await other.call("settle", receipts=[record["receipt"]], action=action, **details)
        return answer["results"][0]["outcome"]

    async def next_record(**options):
        return (await http.call(pull, wait_ms=20_000, **options))["records"][0]

    assert await http.call(pull) == {"records": [], "errors": []}
    first, _ = await asyncio.gather(
        next_record(request_id="r1"),
        other.call(f"topics/{topic}/records", records=[{"value": "job", "delay_ms": 100}]),
    )
    assert await next_record(request_id="r1") == first
    assert await settle(first, "extend", lease_ms=60_000) == "SETTLED"
    assert await settle(first, "retry", delay_ms=0, reason="busy") == "SETTLED"
    assert await settle(await next_record(), "release") == "SETTLED"
    third = await next_record()
    assert (third["delivery_count"], third["failed_attempts"]) == (3, 1)
    assert await settle(third, "dead_letter", reason="broken", headers={"code": 7}) == "SETTLED"

    async def lacks_letter():
        return not (await http.get("topics/dead/records")).body["records"]

    await until_none(lacks_letter)
    (letter,) = (await http.get("topics/dead/records")).body["records"]
    headers = {header["name"]: header["value"] for header in letter["headers"]}
    assert (headers["code"], headers["quorumq-dead-letter-reason"]) == (7, "broken")


async def test_a_pull_with_a_selector_leaves_the_other_records(http, topic):
    pull = await http.create_queue(topic)
    records = [{"value": str(n), "headers": {"n": n}} for n in range(3)]
    await http.call(f"topics/{topic}/records", records=records)
    for selector, values in (("n = 1", ["1"]), ("", ["0", "2"])):
        pulled = await http.call(pull, wait_ms=20_000, max_records=3, selector=selector)
        assert [record["value"] for record in pulled["records"]] == values


async def test_a_client_that_leaves_strands_no_record(cluster, http, topic):
    node, pull = cluster.nodes[1], await http.create_queue(topic)
    body = b'{"wait_ms": 60000, "lease_ms": 3600000}'
    _, waiting = await raw_connection(node, post_head(pull, len(body)) + body)
    await until_calls(node, 1)
    waiting.close()
    await until_calls(node, 0)

    # These leave at various points between the request and the commit of its lease. One that has
    # received its response keeps its record.
    await http.call(f"topics/{topic}/records", records=[{"value": str(n)} for n in range(20)])
    answered = await pulls_answered(node)
    for number in range(20):
        _, leaving = await raw_connection(node, post_head(pull, len(body)) + body)
        await asyncio.sleep(number / 4_000)
        leaving.close()
    await until_calls(node, 0)
    left = 20 - (await pulls_answered(node) - answered)
    while left > 0:
        records = (await http.call(pull, wait_ms=20_000, max_records=20))["records"]
        assert {record["failed_attempts"] for record in records} == {0}
        left -= len(records)


async def pulls_answered(node):
    lines = (await get(node, "/metrics"))[1].splitlines()
    return sum(float(line.split()[1]) for line in lines if '"Pull",status="200"' in line)


async def test_administration_uses_protobuf_json(http, topic):
    await http.call("admin/CreateTopic", name=topic, config={"retention_ms": "86400000"})
    assert (await http.post("admin/CreateTopic", name=topic)).refusal == (409, "ALREADY_EXISTS")
    described = await http.call("admin/DescribeTopic", name=topic)
    assert described["topic"]["config"]["retention_ms"] == 86_400_000
    altered = await http.call("admin/AlterTopic", name=topic, update_mask="retention_ms")
    assert "retention_ms" not in altered["topic"]["config"]
    queries = [
        {"partition": 0, "start": {"earliest": {}}},
        {"partition": 0, "start": {"offset": 9}},
    ]
    first, beyond = (await http.call("admin/ListOffsets", topic=topic, queries=queries))["results"]
    assert (first["offset"], beyond["error"]["reason"]) == (0, "OFFSET_OUT_OF_RANGE")


async def test_every_rpc_is_served_and_documented(http):
    paths = (await http.get("openapi.json")).body["paths"]
    for group, method in unary_methods():
        answer = await http.post(f"{group}/{method.name}")
        assert str(answer.status) in paths[f"/{group}/{method.name}"]["post"]["responses"]
        assert answer.status < 500, (method.name, answer.body)


async def test_bad_requests_store_nothing(cluster, http, topic):
    path = f"topics/{topic}/records"
    await http.call("admin/CreateTopic", name=topic)
    refused = await http.post(path, records=[{"value": "good"}, {"value": {"a": 1}}])
    assert refused.refusal == (400, "BAD_REQUEST")
    assert refused.body["error"]["field_violations"][0]["field"] == "records[1].value"
    assert (await http.post(path, records=[{"value": "x" * (1 << 20)}])).status == 413
    conditional = {"records": [{"value": "x"}], "partition": 0, "expected_next_offset": 4}
    assert (await http.post(path, **conditional)).refusal == (409, "EXPECTED_OFFSET")
    assert (await http.send("POST", path, data=b"{", headers=JSON)).status == 400
    assert (await http.send("PUT", path)).headers["Allow"] == "GET, POST"
    assert (await http.get("nothing")).status == 404
    assert (await http.get("topics/%ff%00/records")).status in (400, 404)
    wrong_cluster = await http.get(path, headers={"quorumq-cluster-id": "other"})
    assert wrong_cluster.refusal == (503, "WRONG_CLUSTER")

    async def endless():
        for _ in range(9):
            yield b" " * (1 << 20)

    assert (await http.send("POST", path, data=endless(), headers=JSON)).status == 413
    for length, status in ((9 << 20, b"413"), (2, b"100")):
        head = post_head(path, length, "Expect: 100-continue")
        reader, writer = await raw_connection(cluster.nodes[1], head)
        assert (await reader.readline()).split()[1] == status
        writer.close()
    assert (await http.get(path)).body["records"] == []


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "rebound.example"}, 403),
        ({"Host": "rebound.example", "Origin": "http://rebound.example"}, 403),
        ({"Origin": "http://other.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec-Fetch-Site": "same-site"}, 403),
        ({"Content-Type": "text/plain"}, 415),
        ({"Content-Type": "application/x-www-form-urlencoded"}, 415),
        ({"Host": "localhost:1", "Origin": "http://localhost:1"}, 200),
    ],
)
async def test_foreign_pages_change_nothing_without_authentication(http, client, headers, status):
    body = b'{"name": "forged"}'
    answer = await http.send("POST", "admin/CreateTopic", data=body, headers=JSON | headers)
    assert (answer.status, len(await client.admin.list_topics())) == (status, status == 200)


async def test_files_have_a_strict_policy_and_stay_in_their_folder(cluster, http):
    page, preflight = await http.get("/"), await http.send("OPTIONS", "admin/CreateTopic")
    assert (page.status, preflight.status) == (200, 405)
    for answer in (page, preflight, await http.get("session")):
        policy = answer.headers["Content-Security-Policy"]
        assert policy.startswith("default-src 'none'; script-src 'self';")
        assert "unsafe" not in policy
        assert not any(name.lower().startswith("access-control") for name in answer.headers)
    assert (await http.get("/", headers={"If-None-Match": page.headers["ETag"]})).status == 304
    assert (await http.get("/", headers={"Sec-Fetch-Site": "cross-site"})).status == 200
    assert (await http.get("/", headers={"Host": "rebound.example"})).status == 403
    for path in ("/../package.json", "/%2e%2e/package.json", "/..%2Fpackage.json", "/metrics"):
        assert (await http.get(path)).status == 404, path
    for path in ("/", "/api/v1/session"):
        assert (await get(cluster.nodes[1], path))[0] == 404


@pytest.mark.longer
async def test_a_stopping_node_ends_long_polls_and_the_others_serve(cluster, http, topic):
    pull, path = await http.create_queue(topic, partitions=3), f"topics/{topic}/records"

    async def stop():
        await until_calls(cluster.nodes[1], 1)
        return await cluster.stop_node(1)

    answer, exit_code = await asyncio.gather(http.post(pull, wait_ms=60_000), stop())
    assert (answer.refusal, exit_code) == ((503, "NODE_DRAINING"), 0)
    assert answer.headers["Retry-After"] == "1"
    other = HttpCaller(cluster.nodes[2])
    await other.call(path, records=[{"value": "job"}])
    assert values(await other.call(pull, wait_ms=20_000)) == ["job"]


@pytest.mark.longer
async def test_a_partition_without_a_leader_fails_alone(cluster, topic):
    http, path = HttpCaller(cluster.nodes[1]), f"topics/{topic}/records"
    config = {"partitions": 3, "replication_factor": 1}
    on_third = []

    async def is_misplaced():
        """A node that has just restarted gives no replicas to those it has not heard from yet."""
        await http.call("admin/CreateTopic", name=topic, config=config)
        (metadata,) = (await http.call("admin/GetMetadata", topics=[topic]))["topics"]
        on_third[:] = [p["partition"] for p in metadata["partitions"] if 3 in p["replica_node_ids"]]
        if len(on_third) != 1:
            await http.call("admin/DeleteTopic", name=topic)
        return len(on_third) != 1

    await until_none(is_misplaced)
    (lost,) = on_third
    records = [{"key": str(n), "value": str(n)} for n in range(30)]
    await http.call(path, records=records)
    await cluster.stop_node(3)
    hurried = HttpCaller(cluster.nodes[1], {"Quorumq-Timeout-Ms": "4000"})
    page = (await hurried.get(f"{path}?start=0")).body
    assert [(one["partition"], one["error"]["reason"]) for one in page["errors"]] == [
        (lost, "NO_LEADER")
    ]
    assert {one["partition"] for one in page["records"]} == {0, 1, 2} - {lost}
    assert page["next_offsets"][str(lost)] == 0
    answer = await hurried.post(path, records=records)
    assert answer.status == 207
    assert {one["partition"] for one in answer.body["results"] if "error" in one} == {lost}
