"""Tests publishing and getting messages, and the lists that rabbitmqadmin and Telegraf read."""

from urllib.parse import quote

import pytest

from tests.simulation.management.harness import ROOT, with_shop

longer = pytest.mark.longer

PUBLISH = "exchanges/shop/amq.default/publish"
MESSAGE = {"routing_key": "q", "payload": "grüß", "payload_encoding": "string", "properties": {}}
GET = {"count": "9", "ackmode": "ack_requeue_true", "encoding": "auto"}


async def get(api, queue="q", **options):
    return await api.require("POST", f"queues/shop/{queue}/get", GET | options)


@with_shop
async def test_messages_are_published_inspected_rejected_and_taken(cluster, api):
    assert await api.require("POST", PUBLISH, MESSAGE) == {"routed": False}
    to_dead = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
    await api.put("queues/shop/q", arguments=to_dead)
    await api.put("queues/shop/dead")
    properties = {"delivery_mode": 2, "timestamp": 7, "type": "t", "headers": {"a": [1, {"b": ""}]}}
    text = MESSAGE | {"properties": properties}
    binary = MESSAGE | {"payload": "/wA=", "payload_encoding": "base64"}
    for message in (text, binary):
        assert await api.require("POST", PUBLISH, message) == {"routed": True}
    common = {"exchange": "", "redelivered": False}
    assert await get(api) == [
        text | common | {"payload_bytes": 6, "message_count": 1},
        binary | common | {"payload_bytes": 2, "message_count": 0},
    ]
    (first,) = await get(api, count=1, ackmode="reject_requeue_false", truncate=2)
    assert (first["payload"], first["redelivered"]) == ("gr", True)
    assert len(await get(api, ackmode="ack_requeue_false")) == 1
    assert (await api.get("queues/shop/q"))["messages_ready"] == 0
    channel = await cluster.channel(**ROOT)
    await channel.consume("dead")
    assert [one.body for one in await channel.take()] == ["grüß".encode()]


@longer
@with_shop
async def test_bad_and_forbidden_requests_leave_the_queue_alone(cluster, api):
    await api.put("queues/shop/q", arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    await api.put("queues/shop/log", durable=True, arguments={"x-queue-type": "stream"})
    await (await cluster.channel(**ROOT)).declare("own", exclusive=True)
    await api.add_ada(write="^q$")
    ada = api.of("ada")
    await ada.require("POST", PUBLISH, MESSAGE | {"properties": {"user_id": "ada"}})
    for change, cause in (
        ({}, "Unable to publish"),
        ({"payload": None}, "must be a string"),
        ({"payload_encoding": "base64"}, "not valid base64"),
        ({"routing_key": "k" * 256}, "more than 255 bytes"),
        ({"properties": {"priority": 256}}, "from 0 to 255"),
        ({"properties": {"expiration": "soon"}}, "invalid expiration"),
        ({"properties": {"user_id": "root"}}, "authenticated user was 'ada'"),
        ({"properties": {"headers": {"n": 2**64}}}, "cannot encode"),
        ({"properties": {"headers": {"n": "v" * 200_000}}}, "must fit"),
    ):
        assert cause in await ada.refusal("POST", PUBLISH, MESSAGE | change)
    copied = MESSAGE | {"properties": {"headers": {"BCC": ["log"]}}}
    assert await ada.status("POST", PUBLISH, copied) == 403
    assert await ada.status("POST", "queues/shop/q/get", GET) == 403
    assert await api.status("POST", "exchanges/shop/none/publish", MESSAGE) == 404
    assert await api.status("POST", "queues/shop/none/get", GET) == 404
    assert "ackmode" in await api.refusal("POST", "queues/shop/q/get", GET | {"ackmode": "ack"})
    assert "exclusive" in await api.refusal("POST", "queues/shop/own/get", GET)
    assert "stream" in await api.refusal("POST", "queues/shop/log/get", GET)
    assert [one["redelivered"] for one in await get(api)] == [False]


@longer
@with_shop
async def test_a_monitoring_user_reads_channels_and_telegrafs_paths(cluster, api):
    await api.put("users/telegraf", password="secret", tags="monitoring")
    monitor = api.of("telegraf", "secret")
    await cluster.channel(**ROOT)
    await cluster.channel(**ROOT | {"vhost": "/"})
    assert len(await monitor.get("channels")) == 2
    (channel,) = await monitor.get("vhosts/shop/channels")
    assert await monitor.get(f"channels/{quote(channel['name'])}") == channel
    assert {"queue_totals", "object_totals", "message_stats"} <= {*await monitor.get("overview")}
    assert await monitor.get("federation-links") == []
    (node,) = await monitor.get("nodes")
    assert "memory" in await monitor.get(f"nodes/{node['name']}/memory")
    assert await monitor.status("GET", "nodes/other/memory") == 404


@with_shop
async def test_a_binding_is_found_however_its_key_is_escaped(cluster, api):
    await api.put("queues/shop/q")
    bindings = "bindings/shop/e/amq.topic/q/q"
    await api.require("POST", bindings, {"routing_key": "a b/~.#", "arguments": {"n": 1}})
    for key in ("a%20b%2F%257E.%23", "a%2Bb%252F%257E.%2523", "a%2520b%252f%257e.%23"):
        await api.require("POST", bindings, {"routing_key": "a b/~.#"})
        assert [await api.status("DELETE", f"{bindings}/{key}") for _ in range(2)] == [204, 404]
    assert await api.get(f"{bindings}?columns=arguments") == [{"arguments": {"n": 1}}]
