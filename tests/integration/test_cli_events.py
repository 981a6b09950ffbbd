"""Finds lost messages with the CLI on real nodes."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from node.cli.framework import failures
from tests.integration.command import quorumq
from tests.integration.metrics import get


@pytest.mark.longer
async def test_the_cli_explains_drops_unroutable_messages_and_a_deletion(cluster, client, topic):
    routing, place = client.routing, {"namespace": topic}
    await routing.declare_queue("jobs", length_max=2, **place)
    for key in [*["jobs"] * 5, "typo\x1b[2J"]:
        await routing.publish("", b"job", routing_key=key, **place)
    described = await quorumq(cluster, "queue", "describe", f"{topic}/jobs")
    assert "the queue was full (length_max=2)" in described.out
    exchange = await quorumq(cluster, "exchange", "describe", "", "--namespace", topic)
    assert r'"typo\u001b[2J"' in exchange.out

    await routing.delete_queue("jobs", **place)
    missing = await quorumq(cluster, "queue", "describe", f"{topic}/jobs")
    assert missing.code == failures.NOT_FOUND
    assert "with 2 messages: DeleteQueue over grpc" in missing.err
    listed = await quorumq(cluster, "-o", "json", "events", f"{topic}/jobs", "--since", "1h")
    found = [(one["operation"], one["messages"]) for one in listed.json]
    assert found == [("DeleteQueue", 2), ("LengthLimit", 3)]
    table = await quorumq(cluster, "events", "--namespace", topic)
    assert r"recent keys: 'typo\x1b[2J'" in table.out


@pytest.mark.longer
async def test_the_scraped_account_adds_up_over_the_nodes(cluster, client, topic):
    await client.routing.declare_queue("jobs", namespace=topic)
    for _ in range(3):
        await client.routing.publish("", b"job", routing_key="jobs", namespace=topic)
    await client.routing.purge_queue("jobs", namespace=topic)
    sums = {}
    for node in cluster.nodes.values():
        _, body = await get(node, "/metrics")
        for family in text_string_to_metric_families(body):
            for sample in family.samples:
                if sample.labels.get("topic") == f"{topic}/jobs":
                    key = sample.name, sample.labels.get("cause")
                    sums[key] = sums.get(key, 0) + sample.value
    assert sums["quorumq_subscription_received_records", None] == 3
    assert sums["quorumq_subscription_removed_records", "purge"] == 3
    assert sums["quorumq_subscription_unaccounted_records", None] == 0
