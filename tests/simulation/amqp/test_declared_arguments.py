"""Tests that declarations read back as they were given, and that their arguments have an effect."""

import asyncio
import json
from copy import deepcopy
from dataclasses import replace

import pytest

from node.messaging.queues.replicated.declarations import QueueDeclarations
from node.messaging.routing.topology import RoutingTopology
from node.protocols.amqp import methods as m
from node.protocols.amqp.properties import BasicProperty, join_properties
from node.protocols.amqp.tables import EpochSeconds
from node.server.http_port import HttpPort
from quorumq.errors import AlreadyExists, InvalidRequest
from quorumq.v1.queues_pb2 import DEAD_LETTER_STRATEGY_AT_LEAST_ONCE, QueueConfig
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.amqp import streams
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.publishers import confirming
from tests.simulation.amqp.streams import arguments
from tests.simulation.amqp10.harness import ignored_settings, with_amqp10
from tests.simulation.amqp10.management import Management
from tests.simulation.backup.harness import with_backups
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.policies.harness import set_policy
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.sockets import SingleRequest

longer = pytest.mark.longer

DAY_MS = 86_400_000
CLASSIC = arguments(queue_type="classic")
TO_DEAD = arguments(dead_letter_exchange="", dead_letter_routing_key="dead")
OWNER = {"owner": {"teams": ["ä", 1, True]}}
QUEUES = {
    "classic": CLASSIC | arguments(queue_mode="lazy", single_active_consumer=False) | OWNER,
    "quorum": arguments(queue_type="quorum", delivery_limit=-1, max_length=2**60),
    "safe": arguments(queue_type="quorum", dead_letter_strategy="at-least-once") | TO_DEAD,
    "stream": arguments(queue_type="stream", max_age="24h", initial_cluster_size=3),
}


@with_amqp10(nodes=1).extend
async def with_clients(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        yield cluster, await confirming(cluster), client


async def api(cluster, method, path, document=None, *, status="20"):
    """Calls the management API, and returns the body of a response whose status begins so."""
    node = cluster.nodes[1]
    adapter = HttpPort(server_parts(node, node.broker), NO_PORT)
    await adapter._runner.setup()
    body = json.dumps(document) if document else ""
    head = f"{method} /api/{path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(body)}"
    request = f"{head}\r\nContent-Type: application/json\r\n\r\n{body}"
    socket = SingleRequest(adapter, ("10.0.0.1", 1), request.encode())
    await socket.closed.wait()
    await adapter.close(grace_s=0.0)
    head, _, body = socket.response.decode().partition("\r\n\r\n")
    assert head.split()[1].startswith(status), body
    return json.loads(body or "null")


async def put(cluster, name, given, **expected):
    body = {"durable": True, "arguments": given}
    return await api(cluster, "PUT", f"queues/%2F/{name}", body, **expected)


async def listed(cluster, kind="queues"):
    return {one["name"]: one["arguments"] for one in await api(cluster, "GET", kind)}


async def recreate_from_export(cluster):
    exported = await api(cluster, "GET", "definitions")
    await api(cluster, "POST", "definitions", exported)
    for kind in ("queues", "exchanges"):
        for one in exported[kind]:
            await api(cluster, "DELETE", f"{kind}/%2F/{one['name']}")
    await api(cluster, "POST", "definitions", exported)
    assert await api(cluster, "GET", "definitions") == exported


@pytest.mark.longer
@with_clients
async def test_arguments_read_back_through_every_interface(cluster, channel, client):
    management = await Management.on(await cluster.session())
    expected = {}
    for name, given in QUEUES.items():
        await channel.declare(f"old-{name}", given, durable=True)
        await management.declare(f"new-{name}", given)
        await put(cluster, f"http-{name}", given)
        await put(cluster, f"http-{name}", given | {"later": 1})
        assert (await management.ok("GET", f"/queues/old-{name}"))["arguments"] == given
        expected |= {f"{origin}-{name}": given for origin in ("old", "new", "http")}
    await channel.declare("own", {"bytes": b"ab", "at": EpochSeconds(7)}, exclusive=True)
    for given in (OWNER, {"later": 1}):
        await channel.call(m.ExchangeDeclare(exchange="x", type="direct", arguments=given))
    await recreate_from_export(cluster)
    assert await listed(cluster) == expected | {"own": CLASSIC | {"bytes": "ab", "at": 7}}
    assert (await listed(cluster, "exchanges"))["x"] == OWNER


def omit_arguments(patch):
    """Makes declarations store what they did before release 0.5.0."""
    declare_queue = QueueDeclarations.declare
    declare_exchange = RoutingTopology.declare

    def older_queue(self, key, name, spec, call, **options):
        older = deepcopy(spec.subscription_config)
        older.declared.CopyFrom(spec.config)
        older.declared.ClearField("arguments_json")
        older.declared.ClearField("arguments_added_later")
        older.declared.ClearField("default_delivery_limit")
        older.declared.ClearField("high_priority_from")
        spec = replace(spec, subscription_config=older)
        return declare_queue(self, key, name, spec, call, **options)

    def older_exchange(self, wanted, deadline):
        return declare_exchange(self, replace(wanted, arguments_json=""), deadline)

    patch.setattr(QueueDeclarations, "declare", older_queue)
    patch.setattr(RoutingTopology, "declare", older_exchange)


@pytest.mark.longer
@with_amqp10(nodes=1)
async def test_older_resources_record_their_arguments_and_keep_their_messages(
    cluster, *, monkeypatch
):
    omit_arguments(monkeypatch)
    channel = await confirming(cluster)
    exchange = {"name": "x", "type": "direct", "durable": True, "arguments": OWNER}
    await api(cluster, "PUT", "exchanges/%2F/x", exchange)
    for name, given in QUEUES.items():
        stored = {key: value for key, value in given.items() if key != "x-dead-letter-strategy"}
        await put(cluster, name, stored)
        await streams.fill(channel, b"kept", key=name)
    assert (await listed(cluster, "exchanges"))["x"] == {}
    monkeypatch.undo()
    channel = await cluster.channel()
    await channel.declare("classic", arguments(queue_type="quorum", note=1), durable=True)
    assert (await listed(cluster))["classic"] == CLASSIC
    await channel.declare("classic", {"first": 1}, durable=True)
    assert (await listed(cluster))["classic"] == CLASSIC | {"first": 1}

    queues = [{"name": name, "arguments": given} for name, given in QUEUES.items()]
    await api(cluster, "POST", "definitions/%2F", {"queues": queues, "exchanges": [exchange]})
    await channel.declare("classic", {"first": 1}, durable=True)
    await cluster.nodes[1].stop()
    cluster.nodes[1].start()
    await asyncio.sleep(5)
    assert await listed(cluster) == QUEUES
    assert (await listed(cluster, "exchanges"))["x"] == OWNER
    async with await ClusterBackend(cluster).connect() as client:
        found = {name: await client.routing.get_queue(name) for name in QUEUES}
    assert {one.ready_messages for one in found.values()} == {1}
    assert found["safe"].config.dead_letter_strategy == DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
    assert not found["safe"].config.HasField("default_delivery_limit")


@with_clients
async def test_what_rabbitmq_accepts_is_accepted_and_reported(cluster, channel, client):
    limited = CLASSIC | arguments(max_length=5)
    large = {"note": "n" * 4_096}
    of_other_types = arguments(max_age="1h", dead_letter_strategy="at-least-once")
    for given in (large, of_other_types):
        await channel.declare("own", limited | given, exclusive=True)
        await api(cluster, "PUT", "queues/shop/q", {"arguments": limited | given})
    imported = {"name": "old", "arguments": limited | arguments(max_age="1h")}
    await api(cluster, "POST", "definitions/shop", {"queues": [imported]})
    assert await listed(cluster) == dict.fromkeys(("own", "q", "old"), limited)
    await api(cluster, "PUT", "exchanges/shop/x", {"type": "direct", "arguments": large})
    retries = {"delayed-retry-type": "failed", "delayed-retry-min": 9}
    definition = {"consumer-disconnected-timeout": 9, **retries}
    await api(cluster, "PUT", "policies/shop/p", {"pattern": "^a", "definition": definition})
    assert (await api(cluster, "GET", "policies/shop/p"))["definition"] == definition
    unknown = "an unknown argument in a declaration above 4096 bytes"
    assert await ignored_settings(cluster) == {
        "default/own": [unknown, *sorted(of_other_types)],
        "shop/q": [unknown, *sorted(of_other_types)],
        "shop/x": [unknown],
        "shop/p": [
            "consumer-disconnected-timeout",
            "the restriction of delayed-retry-type to failed messages",
        ],
    }


@with_clients
async def test_what_rabbitmq_refuses_is_refused(cluster, channel, client):
    quorum = arguments(queue_type="quorum")
    await put(cluster, "q", quorum)
    at_least_once = arguments(dead_letter_strategy="at-least-once")
    for name, given, text in (
        ("new", arguments(max_age="1h"), "invalid arg 'x-max-age'"),
        ("q", quorum | at_least_once, "inequivalent arg 'x-dead-letter-strategy'"),
    ):
        assert text in (await put(cluster, name, given, status="400"))["reason"]
    with closes("channel", 406, "x-dead-letter-strategy"):
        await channel.declare("own", at_least_once, exclusive=True)
    with closes("channel", 406, "x-stream-offset"):
        await streams.consume(await cluster.channel(), "first", "q")
    with pytest.raises(AlreadyExists):
        await client.routing.declare_queue(
            "q", dead_letter_strategy="at-least-once", keep_existing=False
        )
    with pytest.raises(InvalidRequest):
        await client.routing.declare_queue("native", arguments_json="[]")
    await client.routing.declare_queue("native", arguments_json=json.dumps(TO_DEAD))
    assert (await listed(cluster))["native"] == CLASSIC


@pytest.mark.longer
@with_clients
async def test_an_export_keeps_limits_that_were_changed_after_the_declaration(
    cluster, channel, client
):
    given = arguments(queue_type="stream", max_age="1h", max_length_bytes=1)
    for name, retention_ms in (("month", 30 * DAY_MS), ("forever", 0)):
        await put(cluster, name, given)
        await client.admin.alter_topic(name, retention_ms=retention_ms, retention_bytes=5 << 20)
    raised = QueueConfig(message_ttl_ms=30 * DAY_MS)
    await client.routing.declare_queue(
        "jobs", message_ttl_ms=1_000, selector="n > 1", policy=raised
    )
    await recreate_from_export(cluster)
    assert (await client.routing.get_queue("jobs")).policy == raised
    for name, days in (("month", 30), ("forever", 365_000)):
        await channel.declare(name, given, durable=True)
        await streams.fill(channel, b"kept", key=name)
        config = (await client.admin.describe_topic(name)).topic.config
        assert (config.retention_ms, config.retention_bytes) == (days * DAY_MS, 5 << 20)
    exported = await api(cluster, "GET", "definitions")
    await client.admin.alter_topic("month", retention_ms=90 * DAY_MS)
    refusal = await api(cluster, "POST", "definitions", exported, status="400")
    assert "alter its topic" in refusal["reason"]
    await asyncio.sleep(30)
    assert await streams.read(cluster, queue="forever") == [b"kept"]


@pytest.mark.exhaustive
@longer
@with_clients
async def test_a_quorum_queue_dead_letters_after_twenty_returns(cluster, channel, client):
    await channel.declare("dead", durable=True)
    await set_policy(
        cluster, pattern="^policy", dead_letter_exchange="", dead_letter_routing_key="dead"
    )
    for name, given, expected in (
        ("default", TO_DEAD, 21),
        ("policy", {}, 21),
        ("lifted", TO_DEAD | arguments(delivery_limit=-1), 25),
        ("nowhere", {}, 21),
    ):
        await channel.declare(name, arguments(queue_type="quorum") | given, durable=True)
        await streams.fill(channel, b"poison", key=name)
        deliveries = 0
        while deliveries < 25 and (message := await channel.get(name)):
            deliveries += 1
            channel.send(m.BasicReject(delivery_tag=message.delivery_tag, requeue=True))
            await asyncio.sleep(0.1)
        assert deliveries == expected, name
    assert await channel.count("dead") == 2


@with_clients
async def test_a_quorum_queue_interleaves_two_priorities(cluster, channel, client):
    for name in ("pulled", "pushed"):
        await channel.declare(name, arguments(queue_type="quorum"), durable=True)
        for priority in (0, 4, 5, 9, 2, 7, 6, 1, 8):
            properties = join_properties({BasicProperty.PRIORITY: bytes([priority])})
            channel.publish(name, bytes([priority]), properties=properties)
            await channel.take(kind=m.BasicAck)
    on_rabbitmq = [5, 9, 0, 7, 6, 4, 8, 2, 1]
    pulled = [await channel.get("pulled", no_ack=True) for _ in on_rabbitmq]
    assert [one.body[0] for one in pulled] == on_rabbitmq
    await channel.consume("pushed")
    assert [one.body[0] for one in await channel.take(9)] == on_rabbitmq


@with_clients
async def test_a_stream_has_its_consumer_timeout(cluster, channel, client):
    await streams.declare(channel, consumer_timeout=2_000)
    await streams.fill(channel, b"held")
    await streams.consume(channel)
    with closes("channel", 406, "timed out"):
        await channel.failure()


async def declare_both(client, text):
    await client.routing.declare_queue("q", arguments_json=text)
    await client.routing.declare_exchange("x", arguments_json=text)


async def recorded(client):
    found = await client.routing.get_queue("q"), await client.routing.get_exchange("x")
    return {one.config.arguments_json for one in found}


@longer
@with_backups
async def test_a_backup_has_the_arguments(scene):
    await declare_both(scene.client, json.dumps(OWNER))
    await scene.create()
    async with scene.restored() as client:
        assert await recorded(client) == {json.dumps(OWNER)}


@longer
@two_sites(nodes=1)
async def test_a_mirror_follows_arguments_that_are_recorded_later(source, standby):
    await declare_both(source.client, None)
    await standby.mirror()
    await standby.caught_up()
    await declare_both(source.client, json.dumps(OWNER))
    await standby.caught_up()
    assert await recorded(standby.client) == {json.dumps(OWNER)}
