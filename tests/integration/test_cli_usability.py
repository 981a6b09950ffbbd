"""JSON import, units, option placement, completion and `quorumq bench` against a real cluster."""

from __future__ import annotations

import math
import os
import subprocess
import sys
import time

import pytest

from node.cli.framework import failures
from node.local_cluster import LocalCluster
from quorumq import Client, Header, Record, RecordOptions
from quorumq.v1 import records_pb2
from tests.integration.command import quorumq
from tests.integration.watching import until_none

pytestmark = pytest.mark.longer

HEADERS = [
    *(Header("h", v) for v in (b"text", b"\xff", "NaN", math.inf, 1.0, 2**63 - 1, True, None)),
    Header("time", 17, records_pb2.HEADER_TYPE_TIMESTAMP_MS),
    Header("null", None, records_pb2.HEADER_TYPE_STRING),
    Header("invalid", b"\xff", records_pb2.HEADER_TYPE_STRING),
]


async def stored(client: Client, topic: str) -> list[Record]:
    async with client.reader(topic, follow=False) as reader:
        return sorted([record._replace(topic="", append_time_ms=0) async for record in reader])


async def test_jsonl_round_trip_is_lossless(cluster: LocalCluster, client: Client) -> None:
    for topic in ("source", "copy"):
        await client.admin.create_topic(topic, partitions=3)
    options = RecordOptions("a.b", 7, delay_ms=60_000, ttl_ms=120_000)
    async with client.producer("source") as producer:
        for i, data in enumerate((None, b"", b"\xff\0", "\ufeffé\r\n\u2028".encode())):
            await producer.send(data, key=data, headers=HEADERS, timestamp_ms=i)
            await producer.send(data, key=data, dedup_id=f"id-{i}")
            await producer.send(data, partition=i % 3, options=options)
    dump = (await quorumq(cluster, "read", "source", "-o", "jsonl")).out.encode()
    ended = await quorumq(cluster, "produce", "copy", "--input", "jsonl", given=dump)
    assert (ended.code, ended.err) == (0, "")
    # Comparing the text distinguishes 1, 1.0 and True.
    assert repr(await stored(client, "copy")) == repr(await stored(client, "source"))
    again = await quorumq(cluster, "produce", "copy", "--input", "jsonl", given=dump)
    assert "4 of 12 records had a dedup_id that was already stored" in again.err


async def test_jsonl_errors_and_overrides(cluster: LocalCluster, client: Client) -> None:
    await client.admin.create_topic("t", partitions=2)
    first = b'{"value": "a", "partition": 4}\n\n'
    second = b'{"key": "d", "value": "b", "partition": 1, "headers": {"quorumq-x": 1, "h": 2}}'
    produce = ("produce", "t", "--input", "jsonl")
    ended = await quorumq(cluster, *produce, given=first + second)
    assert ended.code == failures.USAGE
    assert ended.err.startswith("error: BAD_INPUT: line 3: only the broker can set headers")
    assert "1 before it are stored" in ended.err
    flags = ("--drop-reserved-headers", "--keep-partitions", "--priority", "3")
    assert (await quorumq(cluster, *produce, *flags, given=second)).code == 0
    found = [(r.partition, r.value, len(r.headers), r.priority) for r in await stored(client, "t")]
    assert found == [(0, b"a", 0, 0), (1, b"b", 1, 3)]


async def test_suspicious_text_is_stored_with_warnings(
    cluster: LocalCluster, client: Client
) -> None:
    await client.admin.create_topic("t")
    given = b"\xef\xbb\xbfk\ta\rb\n\xe9\n\xe9\n"
    ended = await quorumq(cluster, "produce", "t", "--key-separator", r"\t", given=given)
    found = [(record.key, record.value) for record in await stored(client, "t")]
    assert found == [(b"k", b"a\rb"), (None, b"\xe9"), (None, b"\xe9")]
    for warning in ("carriage return", "does not contain the key separator", "not valid UTF-8"):
        assert ended.err.count(warning) == 1


async def test_units_and_relative_times(cluster: LocalCluster, client: Client) -> None:
    units = ("--retention", "7d", "--retention-bytes", "1GB", "--config", "dedup_window_ms=5m")
    topic = (await quorumq(cluster, "topic", "-ojson", "create", "t", *units, "--timeout=1m")).json
    assert (topic["retention_ms"], topic["retention_bytes"]) == (604_800_000, 10**9)
    assert topic["dedup_window_ms"] == 300_000
    for value, age_s in ((b"old", 7_200), (b"new", 60)):
        await client.send("t", value, timestamp_ms=int((time.time() - age_s) * 1000))
    recent = await quorumq(cluster, "read", "t", "--from", "-1h", "--by-created", "--value")
    assert recent.out == "new\n"
    await client.admin.create_subscription("t", "q", kind="queue")
    moved = await quorumq(cluster, "-otable", "subscription", "seek", "t", "q", "-1h", "-ojson")
    assert moved.json == [{"partition": 0, "position": 0}]


@pytest.mark.exhaustive
async def test_bash_completes_names(cluster: LocalCluster, client: Client) -> None:
    for topic in ("orders", "payments"):
        await client.admin.create_topic(topic)
    await client.admin.create_subscription("orders", "billing", kind="queue")
    script = (await quorumq(cluster, "completion", "bash")).out
    environment = {
        "PATH": f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}",
        "QUORUMQ_SERVERS": cluster.servers,
    }
    for words, expected in (
        ("topic describe o", "orders"),
        ("consume orders b", "billing"),
        ("read --server invalid o", ""),
        ("--server invalid read o", ""),
    ):
        program = (
            f"{script}\nCOMP_WORDS=(quorumq {words}); COMP_CWORD={len(words.split())};"
            ' _quorumq_completion quorumq; echo "${COMPREPLY[@]}"'
        )
        ended = subprocess.run(
            ["bash", "-c", program], env=environment, capture_output=True, text=True, check=True
        )
        assert (ended.stdout.strip(), ended.stderr) == (expected, "")


@pytest.mark.parametrize("scenario", ["produce", "latency", "queue"])
async def test_bench_measures_and_cleans_up(
    cluster: LocalCluster, client: Client, scenario: str
) -> None:
    load = ("--seconds", "500ms", "--warmup", "0.1", "--size", "1kB", "--rate", "1000")
    result = (await quorumq(cluster, "bench", scenario, "--json", *load)).json
    assert 0 < result["records"] <= 500
    assert 0 < result["latency_p50_ms"] <= result["latency_p99_ms"] <= result["latency_max_ms"]
    assert (result["record_bytes"], result["replication_factor"]) == (1000, 3)
    assert await client.admin.list_topics() == []


async def test_a_failed_bench_cleans_up(cluster: LocalCluster, client: Client) -> None:
    ended = await quorumq(cluster, "bench", "--size", "8MB")
    assert ended.err.startswith("error: RECORD_TOO_LARGE: ")
    assert await client.admin.list_topics() == []


async def test_a_topic_is_compacted_and_gets_more_partitions(cluster, client):
    await client.admin.create_topic("profiles", retention_ms=3_600_000)
    lines = b"ada=1\nbob=1\nada=2\n"
    await quorumq(cluster, "produce", "profiles", "--key-separator", "=", given=lines)
    await quorumq(cluster, "produce", "profiles", "--tombstones", given=b"bob\r\n")
    altered = await quorumq(
        cluster, "topic", "alter", "profiles", "--compaction", "--yes", "-o", "json"
    )
    assert altered.json["compaction"] is True
    assert "retention still deletes" in altered.err

    async def superseded():
        return [record for record in await stored(client, "profiles") if record.value == b"1"]

    await until_none(superseded)
    kept = [
        (record.offset, record.key, record.value) for record in await stored(client, "profiles")
    ]
    assert kept == [(2, b"ada", b"2"), (3, b"bob", None)]
    altered = await quorumq(
        cluster, "topic", "alter", "profiles", "--partitions", "2", "--yes", "-o", "json"
    )
    assert altered.json["partitions"] == 2
    assert "compaction works per partition" in altered.err
