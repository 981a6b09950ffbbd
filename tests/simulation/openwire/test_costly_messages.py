"""Checks that large and costly messages are converted in steps, within bounded memory."""

import asyncio
import zlib
from dataclasses import replace

import pytest

from node.protocols.activemq.openwire import bodies
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import encode_frame
from node.protocols.activemq.openwire.java_text import encode_java
from node.protocols.connection.budget import USER_INFLATIONS_MAX
from tests import work_clock
from tests.simulation.api.declared import Declared
from tests.simulation.openwire.client import Thrown, properties_of, text_of
from tests.simulation.openwire.harness import with_openwire

QUEUE = c.WireQueue("orders")


@pytest.fixture(autouse=True)
def _costly_steps(monkeypatch):
    work_clock.slow_down(monkeypatch)


def compressed(client, destination, body):
    message = client.message(destination, kind=c.BytesMessage, is_compressed=True)
    return replace(message, content=len(body).to_bytes(4) + zlib.compress(body))


@pytest.mark.longer
def test_only_a_few_bodies_are_inflated_at_a_time(monkeypatch):
    inflated, running, counts = bodies._inflated, set(), []

    def counted(*arguments):
        running.add(key := object())
        try:
            counts.append(len(running))
            return (yield from inflated(*arguments))
        finally:
            running.remove(key)

    async def scenario(cluster):
        clients, body = [await cluster.connect() for _ in range(8)], bytes(1 << 20)
        await clients[0].send(QUEUE, "first")
        await asyncio.gather(*(one.call(compressed(one, QUEUE, body)) for one in clients))
        got = await (await clients[0].consume(QUEUE)).take(9)
        assert [one.message.content for one in got[1:]] == [body] * 8
        # Each body also has a quick attempt, which is abandoned after a few steps.
        assert max(counts) <= USER_INFLATIONS_MAX + 1
        assert cluster.nodes[1].openwire.budget.receiving.total == 0

    monkeypatch.setattr(bodies, "_inflated", counted)
    with_openwire.run(scenario)


@with_openwire
async def test_a_damaged_large_body_fails_only_its_send(cluster):
    client = await cluster.connect()
    for _ in range(USER_INFLATIONS_MAX + 1):
        message = compressed(client, QUEUE, bytes(1 << 20))
        with pytest.raises(Thrown, match="incomplete"):
            await client.call(replace(message, content=message.content[:-8]))
    await client.send(QUEUE, "next")


@pytest.mark.longer
@with_openwire
async def test_costly_messages_keep_their_content_and_their_order(cluster):
    client, text = await cluster.connect(), "a😀\0é\ud83d한" * 6_000
    properties = {"long": "😀é" * 10_000} | {f"p{n}": n for n in range(2_000)}
    content = len(encode_java(text)).to_bytes(4) + encode_java(text)
    costly = replace(client.message(QUEUE, properties=properties), content=content)
    await asyncio.gather(client.call(costly), client.call(client.message(QUEUE, "small")))
    for is_browser in (True, False):
        first, second = await (await client.consume(QUEUE, is_browser=is_browser)).take(2)
        assert (first.message.content, properties_of(first)) == (content, properties)
        assert text_of(second) == "small"


@pytest.mark.longer
@with_openwire
async def test_each_member_of_a_composite_gets_a_message_that_is_copied_in_turns(cluster):
    client, text = await cluster.connect(), "x" * (2 << 20)
    await client.send(c.WireQueue("a,b,c"), text, "next")
    for name in "abc":
        got = await (await client.consume(c.WireQueue(name))).take(2)
        assert list(map(text_of, got)) == [text, "next"]


@pytest.mark.exhaustive
@with_openwire
async def test_a_transaction_of_fifty_thousand_messages_commits(cluster):
    client = await cluster.connect()
    transaction, _ = client.begin()
    client.write(encode_frame(client.message(QUEUE, "x" * 300, transaction=transaction)) * 50_000)
    await client.commit(transaction)
    assert (
        cluster.leader(Declared(cluster, "orders").group_id).store.machine.stable_offset == 50_000
    )
