"""The commands for exchanges, queues and bindings, and the blocking client, on real nodes."""

from __future__ import annotations

import asyncio
import json
import shlex

import pytest

import quorumq as library
from node.cli.framework import failures
from tests.integration.command import quorumq


@pytest.mark.longer
async def test_a_topology_is_built_used_and_removed(cluster):
    async def run(line, given=b""):
        return await quorumq(cluster, *shlex.split(line), "--namespace", "/cli", given=given)

    binding = "files --queue a/b --argument kind=pdf --argument pages:=3"
    exchange, queue = await asyncio.gather(
        run("exchange create files --type headers -o json"),
        run("queue create a/b --message-ttl 1h --policy length_max=5 -o json"),
    )
    assert exchange.json["config"]["type"] == "HEADERS"
    assert queue.json["config"]["message_ttl_ms"] == 3_600_000
    assert queue.json["policy"]["length_max"] == 5
    assert (await run(f"binding create {binding} -o json")).json == {"added": True}
    publish = "exchange publish files --mandatory -o json --header kind=pdf --header"
    routed, unrouted, listed = await asyncio.gather(
        run(f"{publish} pages:=3", b"one\r\ntwo\r\n"),
        run(f"{publish} pages=3", b"one\n"),
        run("binding list files"),
    )
    assert routed.json == {"messages": 2, "unrouted": 0, "queues": {"a/b": 2}}
    assert (unrouted.code, json.loads(unrouted.out)["unrouted"]) == (failures.NOT_FOUND, 1)
    assert "kind=pdf pages:=3" in listed.out
    assert (await run("queue delete a/b --yes -o json")).json == {"deleted_messages": 2}
    assert (await run(f"binding delete {binding}")).code == failures.NOT_FOUND


@pytest.mark.longer
async def test_a_stream_queue_is_created_and_described(cluster):
    created = await quorumq(cluster, "queue", "create", "history", "--stream", "--retention", "7d")
    assert created.code == 0, created.err
    config = (await quorumq(cluster, "queue", "describe", "history", "-o", "json")).json["config"]
    assert (config["stream"], config["retention_ms"]) == (True, 7 * 86_400_000)


async def test_an_incomplete_import_creates_the_rest_and_says_so(cluster):
    document = {
        "queues": [{"name": "jobs"}, {"name": "log", "arguments": {"x-queue-type": "jms"}}],
        "bindings": [{"source": "amq.fanout", "destination": "jobs", "destination_type": "queue"}],
    }
    given = json.dumps(document).encode()
    ended = await quorumq(cluster, "import", "rabbitmq", "-", "--vhost", "moved", given=given)
    assert ended.code == failures.REFUSED
    assert "queue log in moved\n      Queues of type jms are not supported." in ended.out
    assert ended.err == "error: INCOMPLETE: 1 item was not carried over\n"

    def publish():
        with library.blocking.connect(cluster.servers) as client:
            return client.routing.publish("amq.fanout", b"job", namespace="moved").queues

    assert await asyncio.to_thread(publish) == ["jobs"]
