"""Tests what exchanges route, what they refuse, and what a publisher is told."""

import asyncio

import pytest

from node.api.exchanges.publishing import RoutedMessage
from node.base.records.headers import exchange_of
from quorumq.v1 import queues_pb2
from quorumq.v1 import routing_pb2 as pb
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import Declared, numbers
from tests.simulation.api.secured import refused
from tests.simulation.routing.exchanges import RoutingCaller
from tests.simulation.transient.harness import OwningConnection


@pytest.mark.longer
@with_api
async def test_each_queue_gets_one_copy_over_all_paths(cluster):
    one, other = RoutingCaller(cluster, 1), RoutingCaller(cluster, 2)
    longest, color = "ü" * 127 + "/", [Header(name="color", value=b"red")]
    await one.queues("a", "celery@host", "lost")
    await one.exchange(longest, "topic", alternate_exchange="a|b")
    await one.exchange("a:b", "headers", internal=True)
    await one.exchange("a|b", "direct", alternate_exchange="")
    await one.bind(longest, "a", "x.*")
    await one.bind(longest, "a", "*.y")
    await one.bind(longest, key="x.#", exchange="a:b")
    await one.bind("a:b", exchange=longest)
    await one.bind("a:b", "celery@host", arguments=color)
    await one.bind("a|b", "lost", "nowhere")

    assert await other.reached(longest, "x.y", value=b"1") == ["a"]
    assert await other.reached(longest, "x.y", headers=color) == ["a", "celery@host"]
    assert await other.reached(longest, "x") == []  # A binding matched, so no alternate applies.
    assert await other.reached(longest, "nowhere") == ["lost"]
    assert await other.reached(longest, "lost") == ["lost"]
    assert await other.reached("", "a", "lost", "a", "missing", "") == ["a", "lost"]
    records = await Declared(cluster, "a").drain()
    assert [(exchange_of(r), r.subject) for r in records] == [(longest, "x.y")] * 2 + [("", "a")]
    counters = cluster.nodes[2].broker.counters
    assert (counters.routed_messages, counters.unroutable_messages) == (5, 1)

    assert await one.unbind(longest, "a", "x.*") == 1
    assert await other.reached(longest, "x.z") == []
    assert await RoutingCaller(cluster, 2, namespace="elsewhere").reached("", "a") == []


@with_api
async def test_repeats_write_nothing_and_mistakes_are_named(cluster):
    caller, catalog = RoutingCaller(cluster), cluster.nodes[1].broker.catalog
    await caller.queues("q")
    await caller.exchange("x", default_alternate_exchange="amq.fanout")
    assert await caller.bind("x", "q") == 1
    version = catalog.version
    again = await caller.exchange("x")
    assert again.already_existed
    assert again.exchange.config.default_alternate_exchange == "amq.fanout"
    assert (await caller.exchange("amq.topic", "topic", durable=True)).exchange.predeclared
    assert await caller.bind("x", "q") == await caller.unbind("gone", "gone") == 0
    assert not await caller.delete("gone")
    for reason, text, call in (
        (
            "ALREADY_EXISTS",
            "'type'.*'topic' but current is 'fanout'",
            caller.exchange("x", "topic"),
        ),
        ("ALREADY_EXISTS", "alternate_exchange", caller.exchange("x", alternate_exchange="")),
        ("PERMISSION_DENIED", "reserved", caller.exchange("amq.mine")),
        ("PERMISSION_DENIED", "reserved", caller.delete("amq.topic")),
        ("PERMISSION_DENIED", "default exchange", caller.exchange("")),
        ("PERMISSION_DENIED", "default exchange", caller.bind("", "q")),
        ("PERMISSION_DENIED", "default exchange", caller.bind("x", exchange="")),
        ("OPERATION_CONFLICT", "in use", caller.delete("x", if_unused=True)),
        ("EXCHANGE_NOT_FOUND", "'gone'", caller.bind("gone", "q")),
        ("EXCHANGE_NOT_FOUND", "'gone'", caller.bind("x", exchange="gone")),
        ("EXCHANGE_NOT_FOUND", "'gone'", caller.publish("gone")),
        ("SUBSCRIPTION_NOT_FOUND", "'gone'", caller.bind("x", "gone")),
        ("BAD_REQUEST", "x-match", caller.bind("amq.match", "q", arguments=[{"name": "x-match"}])),
        ("BAD_REQUEST", "255 bytes", caller.exchange("x" * 256)),
        ("BAD_REQUEST", "255 bytes", caller.publish("x", "k" * 256)),
        ("BAD_REQUEST", "config.type", caller.exchange("y", "unspecified")),
        ("BAD_REQUEST", "destination", caller.bind("x")),
        ("BAD_REQUEST", "page_token", caller.bindings(page_token="MTp4")),
        ("BAD_NAME", "namespace", RoutingCaller(cluster, namespace="a/b").exchange("x")),
    ):
        with refused(reason, text):
            await call
    assert catalog.version == version
    await caller.exchange("inner", internal=True)
    with refused("PERMISSION_DENIED", "internal"):
        await caller.publish("inner")


@pytest.mark.longer
@with_api
async def test_copies_keep_their_order_and_only_a_refused_one_fails_its_message(cluster):
    caller = RoutingCaller(cluster)
    await caller.queues("all", "doomed")
    await caller.queues("short", length_max=30, overflow="QUEUE_OVERFLOW_REJECT_PUBLISH")
    for name in ("all", "doomed", "short"):
        await caller.bind("amq.fanout", name)
    publisher = await api_of(cluster, 2).routing.open_publisher(ANYONE)
    assert publisher.route("amq.fanout", ("",), list) is None  # The node has no lease yet.
    route = await publisher.resolve("amq.fanout", ("",), list)
    assert publisher.route("amq.fanout", ("",), None) is route
    await caller.call("delete_queue", queues_pb2.DeleteQueueRequest, name="doomed")

    async def submit(values):
        messages = [RoutedMessage(route, Record(value=v).SerializeToString()) for v in values]
        return await publisher.store(messages)

    results = await asyncio.gather(*(submit(numbers(n, n + 10)) for n in range(0, 40, 10)))
    publisher.close()
    assert [one and one.reason for part in results for one in part] == [None] * 30 + ["QUOTA"] * 10
    assert await Declared(cluster, "all").values() == numbers(40)
    assert await Declared(cluster, "short").values() == numbers(30)

    for node_id in (1, 3):
        await RoutingCaller(cluster, node_id).reached("amq.fanout", value=b"once", dedup_id="id")
    for name in ("all", "short"):
        assert await Declared(cluster, name).values() == [b"once"]


@pytest.mark.longer
@with_api
async def test_an_exclusive_queue_is_bound_by_its_owner_and_its_bindings_die_with_its_node(cluster):
    caller = RoutingCaller(cluster)
    queue = await OwningConnection(cluster, 3).declare("mine")
    await caller.exchange("events", auto_delete=True)
    with refused("OPERATION_CONFLICT", "exclusive"):
        await caller.bind("events", "mine")
    request = pb.BindRequest(bindings=[pb.Binding(source="events", queue="mine")])
    await api_of(cluster, 3).routing.bind(request, ANYONE, owns_queue=True)
    assert await caller.reached("events") == ["mine"]
    assert queue.message_count == 1
    await cluster.nodes[3].crash()
    catalog = cluster.nodes[1].broker.catalog
    await cluster.until(lambda: not catalog.exchanges, "deletion of the exchange")
    assert not catalog.bindings


@with_api(nodes=1)
async def test_listings_come_in_pages(cluster):
    caller = RoutingCaller(cluster)
    await RoutingCaller(cluster, namespace="b").exchange("x")
    rows = [pb.Binding(source="amq.topic", exchange="amq.fanout", routing_key=k) for k in "abcde"]
    await caller.call("bind", pb.BindRequest, bindings=rows)
    await caller.bind("amq.direct", exchange="amq.topic")
    first = await caller.bindings(exchange="amq.fanout", page_size=3)
    last = await caller.bindings(source="amq.topic", page_token=first.next_page_token)
    assert "".join(row.routing_key for row in (*first.bindings, *last.bindings)) == "abcde"
    assert not last.next_page_token

    async def exchanges(**fields):
        return await caller.call("list_exchanges", pb.ListExchangesRequest, **fields)

    first = await exchanges(all_namespaces=True, page_size=7)
    assert [row.name for row in first.exchanges[-2:]] == ["amq.topic", "x"]
    last = await exchanges(all_namespaces=True, page_token=first.next_page_token)
    assert last.exchanges == (await exchanges()).exchanges
    assert [row.binding_count for row in last.exchanges] == [0, 1, 0, 0, 0, 5]


@with_api(nodes=1)
async def test_costly_keys_get_their_own_turn_and_too_many_are_refused(cluster):
    caller, stem = RoutingCaller(cluster), "a." * 120
    await caller.queues("a")
    await caller.bind("amq.topic", "a", "#.a." * 60 + "#")
    publisher = await api_of(cluster, 1).routing.open_publisher(ANYONE)
    await publisher.resolve("amq.topic", ("",), list)
    assert not publisher.route("amq.topic", ("a.b",), list).destinations
    assert publisher.route("amq.topic", (stem,), list) is None
    publisher.close()
    assert await caller.reached("amq.topic", stem, value=b"1") == ["a"]
    with refused("BAD_REQUEST", "steps"):
        await caller.reached("amq.topic", *(f"{stem}{n}" for n in range(1_000)))
    assert [record.value for record in await Declared(cluster, "a").drain()] == [b"1"]
