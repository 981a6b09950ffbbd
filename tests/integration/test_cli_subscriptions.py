"""`quorumq subscription`, `lag`, `lease` and `session`, on three processes with a consumer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import grpc
import pytest

from node.cli.framework import failures
from node.local_cluster import LocalCluster
from quorumq.v1 import messaging_pb2 as pb
from tests.integration.command import WITHIN_S, quorumq
from tests.integration.stubs import stubs

pytestmark = pytest.mark.longer


async def test_a_subscription_from_its_creation_to_its_end(
    cluster: LocalCluster, topic: str
) -> None:
    await quorumq(cluster, "topic", "create", topic, "--partitions", "2")
    for partition in "01":
        lines = b"a\nb\nc\n"
        await quorumq(cluster, "produce", topic, "--partition", partition, given=lines)
    create = ("subscription", "create", topic, "q", "--kind", "queue", "--from", "earliest")
    created = (await quorumq(cluster, "-o", "json", *create, "--lease-ms", "60000")).json
    assert (created["kind"], created["lease_ms"]) == ("QUEUE", 60_000)
    other = await quorumq(cluster, *create)
    assert other.code == failures.REFUSED
    assert other.err.startswith("error: ALREADY_EXISTS: ")
    stream = ("subscription", "create", topic, "s", "--kind", "stream")
    assert (await quorumq(cluster, *stream)).code == failures.OK
    listed = (await quorumq(cluster, "-o", "jsonl", "subscription", "list", topic)).jsonl
    assert [row["name"] for row in listed] == ["q", "s"]

    alter = ("subscription", "alter", topic, "q")
    settings = ("--config", "retry_delay_ms=5", "--reset", "lease_ms")
    altered = await quorumq(cluster, "-o", "json", *alter, *settings)
    assert (altered.json["retry_delay_ms"], altered.json["lease_ms"]) == (5, 0)

    missing = await quorumq(cluster, *alter, "--dead-letter-topic", f"{topic}.daed")
    what = "records that are given up wait until it is created"
    assert missing.code == failures.OK
    assert missing.err == f"warning: there is no topic {topic}.daed yet: {what}\n"
    assert (await quorumq(cluster, "topic", "create", f"{topic}.dead")).code == failures.OK
    found = await quorumq(cluster, *alter, "--dead-letter-topic", f"{topic}.dead")
    assert (found.code, found.err) == (failures.OK, "")

    all_of_topic = (await quorumq(cluster, "-o", "json", "lag", topic)).json
    assert [(row["subscription"], row["backlog_records"]) for row in all_of_topic] == [
        ("q", 6),
        ("s", 0),
    ]
    seek = ("subscription", "seek", topic)
    moved = (
        await quorumq(cluster, "-o", "json", *seek, "q", "2", "--partition", "1", "--yes")
    ).json
    assert moved == [{"partition": 1, "position": 2}]
    assert (await quorumq(cluster, *seek, "s", "earliest")).code == failures.OK
    beyond = await quorumq(cluster, *seek, "q", "4")
    assert beyond.code == failures.REFUSED
    assert "partition 0 has no record 4 yet, its next offset is 3. If the topic has" in beyond.err
    assert "choose one with --partition" in beyond.err
    by_partition = (await quorumq(cluster, "-o", "json", "lag", topic, "q")).json
    assert [row["backlog_records"] for row in by_partition] == [3, 1]
    purge = ("subscription", "purge", topic, "s", "--yes")
    assert (await quorumq(cluster, "-o", "json", *purge)).json == {"purged_records": 6}
    shown = await quorumq(cluster, "subscription", "describe", topic, "q")
    assert "settled below" in shown.out

    deleted = await quorumq(cluster, "subscription", "delete", topic, "q", "--yes")
    assert (deleted.code, deleted.out) == (failures.OK, "")
    assert "this deletes 4 messages" in deleted.err
    gone = await quorumq(cluster, "lag", topic, "q")
    assert gone.code == failures.NOT_FOUND
    assert gone.err.startswith("error: SUBSCRIPTION_NOT_FOUND: ")


async def test_a_consumer_is_seen_and_kicked(cluster: LocalCluster, topic: str) -> None:
    await quorumq(cluster, "topic", "create", topic)
    create = ("subscription", "create", topic, "q", "--kind", "queue")
    await quorumq(cluster, *create)
    await quorumq(cluster, "produce", topic, given=b"a\nb\nc\n")
    opened = pb.OpenSession(
        topic=topic, subscription="q", consumer_name="worker", window_records=10
    )

    async def requests() -> AsyncIterator[pb.ConsumeRequest]:
        yield pb.ConsumeRequest(open=opened)
        await asyncio.Event().wait()

    async with stubs(cluster.nodes[2].client_endpoint) as node, asyncio.timeout(WITHIN_S):
        call = node.messaging.Consume(requests())

        async def delivered(count: int) -> None:
            while count:
                async for response in call:
                    count -= sum(held.last - held.first + 1 for held in response.delivery.ranges)
                    break

        await delivered(3)
        (session,) = (await quorumq(cluster, "-o", "json", "session", "list", topic, "q")).json
        assert (session["consumer_name"], session["node_id"]) == ("worker", 2)
        assert session["leased_records"] == 3
        leases = (await quorumq(cluster, "-o", "json", "lease", "list", topic, "q")).json
        assert {lease["session_id"] for lease in leases} == {session["session_id"]}
        shown = await quorumq(cluster, "lease", "list", topic, "q")
        assert session["session_id"] in shown.out
        lease = f"{leases[0]['partition']}:{leases[0]['lease_id']}"
        release = ("lease", "release", topic, "q", lease)
        released = (await quorumq(cluster, "-o", "json", *release)).json["released_records"]
        assert released == sum(held["last"] - held["first"] + 1 for held in leases[0]["ranges"])
        await delivered(released)  # again, since nobody else is there
        kick = ("session", "kick", topic, "q", session["session_id"])
        assert (await quorumq(cluster, "-o", "json", *kick)).json == {"released_records": 3}
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in call:
                pass
        assert caught.value.code() == grpc.StatusCode.FAILED_PRECONDITION
        assert "an operator at 127.0.0.1 ended the session" in str(caught.value.details())
    again = await quorumq(cluster, *kick)
    assert again.code == failures.NOT_FOUND
    assert again.err.startswith("error: SESSION_NOT_FOUND: ")
