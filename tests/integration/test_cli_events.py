"""Finds lost messages with the CLI on real nodes."""

import pytest

from node.cli.framework import failures
from tests.integration.command import quorumq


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
