"""Follows a failing job with the CLI on real nodes, from its dead letter to its completion."""

import asyncio

from node.cli.framework import failures
from quorumq import TraceState, blocking
from tests.integration.command import quorumq
from tests.integration.watching import until_none


async def test_a_failing_job_is_traced_and_redriven(cluster, client, topic):
    dead = f"{topic}.dead"
    await client.admin.create_topic(topic)
    await client.admin.create_topic(dead)
    await client.admin.create_subscription(topic, "work", kind="queue", dead_letter_topic=dead)
    async with client.producer(topic, name=topic) as producer:
        producer.send(b"job", key=b"first")
        producer.send(b"job", key=b"second")
    pulled = await client.pull(topic, "work", 2, wait_ms=10_000)
    await client.settle([one.receipt for one in pulled], "dead_letter", reason="disk \x1b[2J full")

    async def missing_letters():
        groups = (await client.admin.summarize_dead_letters(dead)).groups
        return 2 - sum(group.record_count for group in groups)

    await until_none(missing_letters)
    assert "0:0, 0:1" in (await quorumq(cluster, "dlq", "summary", dead)).out
    dry = await quorumq(cluster, "dlq", "redrive", dead, "--dry-run")
    assert "dry run" in dry.err
    moved = (await quorumq(cluster, "-o", "json", "dlq", "redrive", dead, "--record", "0:1")).json
    assert moved["steps_done"] == 1
    (copy,) = await client.pull(topic, "work", 2, wait_ms=10_000)
    await client.settle([copy.receipt])

    text = (await quorumq(cluster, "trace", dead, "0:1")).out
    for expected in (f"Original default/{topic} 0:1", "settled, after 1 redrive", "as 0:2"):
        assert expected in text
    assert r'"disk \u001b[2J full"' in text
    (found,) = (await quorumq(cluster, "-o", "json", "trace", topic, "--key", "first")).json[
        "traces"
    ]
    assert found["producer"]["name"] == f"default/{topic}"
    assert found["subscriptions"][0]["deliveries"][0]["state"] == "DEAD_LETTERED"
    missing = await quorumq(cluster, "trace", topic, "--dedup-id", "absent")
    assert missing.code == failures.NOT_FOUND
    assert "partition 0: offsets 0 to 2" in missing.out

    def trace_blocking():
        with blocking.connect(cluster.servers) as other:
            return other.admin.trace(topic, 0, 2).traces[0].subscriptions[0].deliveries[0].state

    assert await asyncio.to_thread(trace_blocking) == TraceState.SETTLED
