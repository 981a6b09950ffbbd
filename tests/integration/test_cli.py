"""The `quorumq` command as a person uses it, on three processes."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from pathlib import Path

import pytest

from node.cli.framework import failures
from node.cli.messages.lines import LINE_BYTES_MAX
from node.local_cluster import LocalCluster
from tests.integration.command import WITHIN_S, begun, quorumq


async def test_a_topic_from_its_creation_to_its_end(cluster: LocalCluster, topic: str) -> None:
    create = ("topic", "create", topic, "--partitions", "2", "--retention-bytes", "64MiB")
    created = (await quorumq(cluster, "-o", "json", *create)).json
    assert created["name"] == f"default/{topic}"
    assert (created["partitions"], created["retention_bytes"]) == (2, 64 << 20)
    again = (await quorumq(cluster, "-o", "json", *create)).json
    assert again["topic_id"] == created["topic_id"]
    other = await quorumq(cluster, "topic", "create", topic)
    assert (other.code, other.out) == (failures.REFUSED, "")
    assert other.err.startswith("error: ALREADY_EXISTS: ")
    assert "partitions is 2, not 1" in other.err

    alter = ("topic", "alter", topic, "--reset", "retention_bytes", "--retention-ms", "60000")
    altered = (await quorumq(cluster, "-o", "json", *alter)).json
    assert altered["retention_ms"] == 60_000
    assert "retention_bytes" not in altered

    listed = (await quorumq(cluster, "-o", "jsonl", "topic", "list", "--prefix", topic)).jsonl
    assert [row["name"] for row in listed] == [f"default/{topic}"]
    described = (await quorumq(cluster, "-o", "json", "topic", "describe", topic)).json
    assert [row["partition"] for row in described["partitions"]] == [0, 1]
    assert all(len(row["replicas"]) == 3 for row in described["partitions"])
    shown = await quorumq(cluster, "topic", "describe", topic)
    assert "1* 2* 3*" in shown.out

    assert (await quorumq(cluster, "produce", topic, given=b"a\nb\nc\n")).code == failures.OK
    purge = ("topic", "purge", topic, "--yes")
    assert (await quorumq(cluster, *purge, "--before", "1")).code == failures.USAGE
    assert "3 records deleted" in (await quorumq(cluster, *purge)).out
    assert (await quorumq(cluster, "read", topic)).out == ""

    deleted = await quorumq(cluster, "topic", "delete", topic, "--yes")
    assert (deleted.code, deleted.out, deleted.err) == (failures.OK, "", "")
    gone = await quorumq(cluster, "topic", "describe", topic)
    assert gone.code == failures.NOT_FOUND
    assert gone.err.startswith(f"error: TOPIC_NOT_FOUND: there is no topic default/{topic}; ")
    assert "anonymous deleted it at" in gone.err


async def test_lines_in_and_records_out(cluster: LocalCluster, topic: str, tmp_path: Path) -> None:
    await quorumq(cluster, "topic", "create", topic, "--partitions", "3")
    file = tmp_path / "lines"
    file.write_bytes(b"".join(b"key %d=value %d\n" % (n % 7, n) for n in range(5_000)))
    produce = ("produce", topic, str(file), "--key-separator", "=", "--header", "from=file")
    sent = (await quorumq(cluster, "-o", "json", *produce)).json
    assert (sent["records"], sent["bytes"]) == (5_000, 48_890)

    records = (await quorumq(cluster, "-o", "jsonl", "read", topic)).jsonl
    assert len(records) == 5_000
    for n in range(7):
        of_key = [row["value"] for row in records if row["key"] == f"key {n}"]
        assert of_key == [f"value {m}" for m in range(n, 5_000, 7)], "in order, each once"
    assert records[0]["headers"] == [{"name": "from", "value": "file"}]

    place = records[1_234]
    get = ("record", "get", topic, str(place["partition"]), str(place["offset"]))
    assert (await quorumq(cluster, "-o", "json", *get)).json == place
    entry_id = f"{place['append_time_ms']}-{place['offset']}"
    assert entry_id in (await quorumq(cluster, *get)).out
    only = await quorumq(cluster, *get, "--value")
    assert only.out == place["value"]
    beyond = await quorumq(cluster, "record", "get", topic, "0", "99999")
    assert (beyond.code, beyond.out) == (failures.REFUSED, "")
    assert beyond.err.startswith("error: OFFSET_OUT_OF_RANGE: ")

    await quorumq(cluster, "produce", topic, "--partition", "1", given=b"last\nof all")
    tail = ("read", topic, "--partition", "1", "--value", "--from")
    end = sum(row["partition"] == 1 for row in records)
    assert (await quorumq(cluster, *tail, str(end))).out == "last\nof all\n"
    assert (await quorumq(cluster, *tail, str(end), "--count", "1")).out == "last\n"
    assert (await quorumq(cluster, *tail, "latest")).out == ""
    assert len((await quorumq(cluster, *tail, "2020-01-01")).out.splitlines()) == end + 2


@pytest.mark.longer
async def test_a_reader_that_follows_a_producer_line_by_line(
    cluster: LocalCluster, topic: str
) -> None:
    await quorumq(cluster, "topic", "create", topic)
    reader = await begun(cluster, "read", topic, "--follow", "--value")
    producer = await begun(cluster, "produce", topic, "--rate", "1000")
    assert reader.stdout is not None
    assert producer.stdin is not None
    async with asyncio.timeout(WITHIN_S):
        for number in range(3):
            producer.stdin.write(b"%d\n" % number)
            assert await reader.stdout.readline() == b"%d\n" % number
        await producer.communicate(b"")  # the end of its input
        assert producer.returncode == failures.OK
        reader.send_signal(signal.SIGINT)
        _, err = await reader.communicate()
    assert (reader.returncode, err.strip()) == (failures.INTERRUPTED, b"")


@pytest.mark.longer
async def test_a_program_sees_each_look_of_top_at_once(cluster: LocalCluster, topic: str) -> None:
    await quorumq(cluster, "topic", "create", topic)
    process = await begun(cluster, "-o", "jsonl", "top", topic, "--interval", "0.2")
    assert process.stdout is not None
    async with asyncio.timeout(WITHIN_S):
        for _ in range(2):
            assert json.loads(await process.stdout.readline())["topic"] == topic
        process.send_signal(signal.SIGINT)
        await process.communicate()
    assert process.returncode == failures.INTERRUPTED


@pytest.mark.longer
async def test_a_json_document_is_whole_however_the_command_ends(
    cluster: LocalCluster, topic: str
) -> None:
    await quorumq(cluster, "topic", "create", topic)
    await quorumq(cluster, "produce", topic, given=b"a\n")
    top = ("-o", "json", "top", topic, "--interval", "0.2")
    assert [row["topic"] for row in (await quorumq(cluster, *top, "--count", "2")).json] == (
        [topic, topic]
    )
    for command in (top, ("-o", "json", "read", topic, "--follow")):
        process = await begun(cluster, *command)
        assert process.stdout is not None
        async with asyncio.timeout(WITHIN_S):
            begin = await process.stdout.readline()
            process.terminate()
            rest, _ = await process.communicate()
        assert json.loads(begin + rest)[0]["topic"] in (topic, f"default/{topic}")
        assert process.returncode == failures.INTERRUPTED


@pytest.mark.exhaustive
async def test_output_that_nobody_takes(cluster: LocalCluster, topic: str) -> None:
    """A full disk is one line. A reader that has gone, as `head` does, is no trouble. Neither costs
    a queue its records."""
    await quorumq(cluster, "topic", "create", topic)
    create = ("subscription", "create", topic, "q", "--kind", "queue", "--from", "earliest")
    await quorumq(cluster, *create)
    await quorumq(cluster, "produce", topic, given=b"a\nb\n")
    full = os.open("/dev/full", os.O_WRONLY)
    reading_end, broken = os.pipe()
    os.close(reading_end)
    for command in (
        ("topic", "list"),
        ("read", topic),
        ("-o", "json", "read", topic),
        ("consume", topic, "q"),
    ):
        for output, code, lines in ((full, failures.OTHER, 1), (broken, failures.OK, 0)):
            process = await begun(cluster, *command, stdout=output)
            async with asyncio.timeout(WITHIN_S):
                _, err = await process.communicate(b"")
            assert (process.returncode, err.count(b"\n")) == (code, lines), (command, err)
            assert err.startswith(b"error: OUTPUT_FAILED: " if lines else b"")
    os.close(full)
    os.close(broken)
    again = ("consume", topic, "q", "--value", "--count", "2")
    assert (await quorumq(cluster, *again)).out == "a\nb\n"


async def test_what_produce_read_and_top_are_refused_for(cluster: LocalCluster, topic: str) -> None:
    for command in ("produce", "read", "top"):
        ended = await quorumq(cluster, command, "nothing", given=b"a\n")
        assert ended.code == failures.NOT_FOUND
        assert ended.err.startswith("error: TOPIC_NOT_FOUND: ")
        assert ended.err.count("\n") == 1
    await quorumq(cluster, "topic", "create", topic, "--config", "record_bytes_max=1000")
    ended = await quorumq(cluster, "produce", topic, given=b"small\n" + b"x" * 2_000)
    assert ended.code == failures.REFUSED
    assert ended.err.startswith("error: RECORD_TOO_LARGE: line 2: ")
    ended = await quorumq(cluster, "produce", topic, given=b"2\n" + b"x" * (LINE_BYTES_MAX + 1))
    assert ended.err.startswith("error: RECORD_TOO_LARGE: line 2: more than 16777216 bytes; 1 ")
    assert (await quorumq(cluster, "read", topic, "--value")).out == "small\n2\n"
    ended = await quorumq(cluster, "produce", topic, "--partition", "5", given=b"a\n")
    assert ended.code == failures.NOT_FOUND
    assert ended.err.startswith("error: PARTITION_NOT_FOUND: line 1: ")
    ended = await quorumq(cluster, "produce", topic, "--header", "quorumq-mine=1", given=b"a\n")
    assert ended.code == failures.USAGE


async def test_the_cluster_is_shown_and_leaderships_are_moved(
    cluster: LocalCluster, topic: str
) -> None:
    await quorumq(cluster, "topic", "create", topic)
    status = (await quorumq(cluster, "-o", "json", "cluster", "status")).json
    assert [node["node_id"] for node in status["nodes"]] == [1, 2, 3]
    for node in status["nodes"]:
        assert node["state"] == "ACTIVE"
        assert node["disk_total_bytes"] > node["disk_free_bytes"] > 0
    shown = await quorumq(cluster, "cluster", "status")
    assert shown.out.count("ACTIVE") == 3
    health = await quorumq(cluster, "cluster", "health")
    assert (health.code, health.out) == (failures.OK, "healthy\n")

    transfer = ("cluster", "transfer-leader")
    for to_node in (1, 3):
        moved = await quorumq(cluster, "-o", "json", *transfer, topic, "0", "--to", str(to_node))
        assert moved.json["node_id"] == to_node
    before = status["controller"]["node_id"]
    moved = await quorumq(cluster, "-o", "json", *transfer, "--controller")
    assert moved.json["node_id"] != before
    move = ("cluster", "move-replica", topic, "0", "--from", "1", "--to", "2")
    assert "node 2 has a replica already: they are on nodes " in (await quorumq(cluster, *move)).err
    recovered = await quorumq(cluster, "-o", "json", "cluster", "recover", topic, "--yes")
    assert recovered.json == []
    assert recovered.err.startswith("warning: nothing to recover: ")
    mistyped = await quorumq(cluster, "cluster", "recover", "nothing", "--yes")
    assert (mistyped.code, mistyped.out) == (failures.NOT_FOUND, "")
    assert mistyped.err == "error: TOPIC_NOT_FOUND: there is no topic default/nothing\n"
    unknown = await quorumq(cluster, *transfer, topic, "0", "--to", "9")
    assert unknown.code == failures.NOT_FOUND
    assert unknown.err == "error: NODE_NOT_FOUND: the cluster has no node 9\n"


async def test_operations_are_begun_and_refused(cluster: LocalCluster) -> None:
    refused = await quorumq(cluster, "cluster", "remove-node", "3")
    assert refused.code == failures.REFUSED
    assert refused.err.startswith("error: OPERATION_CONFLICT: ")
    asked = await quorumq(cluster, "cluster", "remove-node", "3", "--force")
    assert asked.code == failures.USAGE
    assert "node 3 is alive and active: drain it first" in asked.err
    assert "forcing a removal without a terminal needs --yes" in asked.err
    unknown = await quorumq(cluster, "cluster", "drain", "9")
    assert unknown.code == failures.NOT_FOUND
    nobody = await quorumq(cluster, "cluster", "add-node", "9", "127.0.0.1:1")
    assert nobody.code == failures.REFUSED
    assert nobody.err.startswith("error: BAD_REQUEST: peer_endpoint: no node answers")
    again = await quorumq(
        cluster, "-o", "json", "cluster", "add-node", "3", cluster.nodes[3].peer_endpoint
    )
    assert again.json["state"] == "SUCCEEDED", "it is there already"
    assert "succeeded" in again.err, "progress goes to standard error"
    listed = (await quorumq(cluster, "-o", "json", "cluster", "operations")).json
    assert again.json["operation_id"] in [row["operation_id"] for row in listed]


async def test_a_cluster_that_is_not_healthy(cluster: LocalCluster) -> None:
    cluster.kill(2)
    health = await quorumq(cluster, "-o", "json", "cluster", "health")
    async with asyncio.timeout(WITHIN_S):
        # Other problems, such as a missing leader, appear before the node counts as dead.
        while "node 2 is down: " not in health.out:
            health = await quorumq(cluster, "-o", "json", "cluster", "health")
    assert health.code == failures.OTHER
    told = json.loads(health.out)
    assert not told["healthy"]
    assert any(problem.startswith("node 2 is down: ") for problem in told["problems"])


@pytest.mark.exhaustive
async def test_without_a_majority_one_can_read_and_nothing_is_stored_within_the_time_given(
    cluster: LocalCluster, topic: str
) -> None:
    assert (await quorumq(cluster, "topic", "create", topic)).code == failures.OK
    assert (await quorumq(cluster, "produce", topic, given=b"1\n2\n")).code == failures.OK
    everything = ("read", topic, "--follow", "--count", "2", "--value")
    at_node_1 = ("--server", cluster.nodes[1].client_endpoint)  # from its own replica: it has them
    assert (await quorumq(cluster, *at_node_1, *everything)).out == "1\n2\n"
    for node_id in (2, 3):
        cluster.kill(node_id)
    async with asyncio.timeout(20.0):
        assert (await quorumq(cluster, *everything)).out == "1\n2\n"
    async with asyncio.timeout(20.0):  # opening a producer has 30 s of its own
        ended = await quorumq(cluster, "--timeout", "3", "produce", topic, given=b"a\nb\n")
    # The node may have identities in store: then the records are on their way to a leader.
    assert ended.code in (failures.UNAVAILABLE, failures.OUTCOME_UNKNOWN), ended
    assert ended.err.startswith("error: ")
    async with asyncio.timeout(20.0):
        top = await quorumq(cluster, "-o", "json", "--timeout", "3", "top", "--count", "1")
        assert (top.json[0]["appended_per_s"], top.json[0]["partitions_unknown"]) == (None, 1)
        letters = await quorumq(cluster, "--timeout", "3", "dlq", "list", topic)
        assert letters.code == failures.UNAVAILABLE


async def test_a_topic_with_few_replicas_is_warned_of(single_node: LocalCluster, topic: str):
    created = await quorumq(single_node, "topic", "create", topic)
    assert created.err == (
        "warning: the cluster has nodes for 1 of 3 replicas. The topic gets the others when the"
        " cluster has 3 nodes\n"
    )
    wanted = ("topic", "create", f"{topic}.one", "--replication-factor", "1")
    assert (await quorumq(single_node, *wanted)).err == ""
