"""Lists, describes and closes AMQP connections through other nodes."""

import asyncio

import pytest

from node.protocols.amqp import methods as m
from quorumq import methods
from quorumq.v1 import connections_pb2 as pb
from tests.simulation.admin_harness import ask, refused
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp

QUEUE = "mail:outbound"


async def listed(cluster, node_id=1, *, page_size=0, most_held_first=False, **wanted):
    """Returns the AMQP connections of all pages."""
    request = pb.ListConnectionsRequest(
        filter={"protocol": "amqp", **wanted}, page_size=page_size, most_held_first=most_held_first
    )
    found = []
    while True:
        page = await ask(cluster, node_id, methods.LIST_CONNECTIONS, request)
        found += page.connections
        request.page_token = page.next_page_token
        if not page.next_page_token:
            assert page.total == len(found)
            return found


async def open_channel(cluster, node_id, host, **options):
    client = cluster.socket(node_id, host=host)
    await client.open(**options)
    return await client.channel()


@pytest.mark.longer
@with_amqp
async def test_a_stuck_consumer_is_found_by_its_address_and_closed(cluster):
    stuck = await open_channel(cluster, 2, "10.0.0.7", user="ada", heartbeat=600)
    other = await open_channel(cluster, 2, "10.0.0.8", user="bob")
    await stuck.declare(QUEUE)
    await stuck.call(m.BasicQos(prefetch_count=3))
    await stuck.consume(QUEUE, consumer_tag="stuck")
    for number in range(3):
        other.publish(QUEUE, b"%d" % number)
    await stuck.take(3)
    await other.consume(QUEUE, consumer_tag="healthy")

    request = pb.ListConsumersRequest(filter={"queue": QUEUE})
    consumers = (await ask(cluster, 3, methods.LIST_CONSUMERS, request)).consumers
    shown = [(c.name, c.connection.user, c.prefetch, c.held_messages) for c in consumers]
    assert shown == [("stuck", "ada", 3, 3), ("healthy", "bob", 0, 0)]
    assert {c.topic for c in consumers} == {"default/mail.3Aoutbound.esc"}
    (found,) = await listed(cluster, address="10.0.0.7")
    assert (found.node_id, found.sources, found.heartbeat_ms) == (2, [QUEUE], 600_000)
    assert (found.held_messages, found.totals.delivered_messages) == (3, 3)
    (publisher,) = await listed(cluster, user="bob")
    assert publisher.totals.published_messages == 3
    assert 0 < publisher.rates.published_messages <= 3

    named = {"connection_id": found.connection_id}
    details = await ask(
        cluster, 1, methods.DESCRIBE_CONNECTION, pb.DescribeConnectionRequest(**named)
    )
    assert list(details.channels) == [
        pb.ChannelInfo(number=1, consumer_prefetch=3, consumer_count=1, held_messages=3)
    ]
    close = pb.CloseConnectionRequest(**named, reason="it hangs")
    began_at = asyncio.get_running_loop().time()
    closed = await ask(cluster, 1, methods.CLOSE_CONNECTION, close)
    assert closed.connection.held_messages == 3
    assert [one.body for one in await other.take(3)] == [b"0", b"1", b"2"]
    assert asyncio.get_running_loop().time() - began_at < 1
    with closes("connection", 320, "closed by an operator: it hangs"):
        await stuck.failure()

    await asyncio.sleep(11)
    (rest,) = await listed(cluster)
    assert (rest.user, rest.rates.published_messages) == ("bob", 0)
    assert (
        "no open connection" in (await refused(cluster, 1, methods.CLOSE_CONNECTION, close)).message
    )


@pytest.mark.longer
@with_amqp
async def test_filters_and_pages_span_the_nodes_and_missing_nodes_are_named(cluster):
    hosts = ["10.0.0.1", "10.0.0.10", "10.1.0.1", "2001:db8::1", "::ffff:10.0.0.2", "10.2.0.1"]
    channels = [
        await open_channel(cluster, 1 + at // 2, host, user=f"user{at}")
        for at, host in enumerate(hosts)
    ]
    await channels[3].declare(QUEUE)
    channels[3].publish(QUEUE, b"held")
    await channels[3].get(QUEUE)
    await channels[4].consume((await channels[4].declare(exclusive=True)).queue, no_ack=True)

    async def places(**wanted):
        return [hosts.index(one.host) for one in await listed(cluster, 2, **wanted)]

    assert await places(page_size=1) == await places(page_size=4) == [0, 1, 2, 3, 4, 5]
    assert await places(page_size=2, most_held_first=True) == [3, 0, 1, 2, 4, 5]
    assert await places(address="10.0.0.1") == await places(address="10.0.0.1:1") == [0]
    assert await places(address="10.0.0.0/24") == [0, 1, 4]
    assert await places(address="[2001:db8::1]:4") == await places(queue=QUEUE) == [3]
    assert await places(text="OUTBOUND") == [3]
    assert await places(text="amq.ctag") == await places(text="user4") == [4]
    assert await places(namespace="other") == await places(address="10.0.0.1:2") == []
    (last,) = await listed(cluster, user="user5")

    await cluster.nodes[3].crash()
    request = pb.ListConnectionsRequest(filter={"protocol": "amqp"})
    page = await ask(cluster, 2, methods.LIST_CONNECTIONS, request)
    assert [one.node_id for one in page.unlisted_nodes] == [3]
    assert [one.user for one in page.connections] == ["user0", "user1", "user2", "user3"]
    close = pb.CloseConnectionRequest(connection_id=last.connection_id)
    assert (
        "has not answered" in (await refused(cluster, 2, methods.CLOSE_CONNECTION, close)).message
    )

    cluster.nodes[3].start()
    await cluster.nodes[3].starting
    for _ in range(4):
        await cluster.connect(3)
    await cluster.until(lambda: cluster.nodes[2].broker.cluster.is_alive(3), "node 3")
    assert (
        "no open connection" in (await refused(cluster, 2, methods.CLOSE_CONNECTION, close)).message
    )


@with_amqp(nodes=1)
async def test_a_client_that_does_not_read_gives_up_its_messages_too(cluster):
    deaf, other = await cluster.channel(user="deaf"), await cluster.channel()
    await deaf.declare(QUEUE)
    await deaf.consume(QUEUE)
    deaf.client.stop_reading()
    other.publish(QUEUE, bytes(100_000))
    await cluster.until(lambda: deaf.client.socket.unread, "unread output")
    (found,) = await listed(cluster, user="deaf")
    assert (found.state, found.held_messages) == ("unread", 1)
    await other.consume(QUEUE)
    close = pb.CloseConnectionRequest(connection_id=found.connection_id)
    await ask(cluster, 1, methods.CLOSE_CONNECTION, close)
    assert (await other.take())[0].redelivered
    assert [one.state for one in await listed(cluster, user="deaf")] == ["closing"]
    await asyncio.sleep(11)
    assert not await listed(cluster, user="deaf")


@with_amqp(nodes=1)
async def test_bad_requests_name_their_field(cluster):
    for request, text in (
        (pb.ListConnectionsRequest(filter={"address": "worker-7"}), "filter.address"),
        (pb.ListConnectionsRequest(filter={"protocol": "nntp"}), "filter.protocol"),
        (pb.ListConnectionsRequest(filter={"text": "x" * 1001}), "filter.text"),
        (pb.ListConnectionsRequest(filter={"subscription": "s"}), "needs a topic"),
        (pb.ListConnectionsRequest(filter={"node_id": 9}), "no node 9"),
        (pb.ListConnectionsRequest(page_token="MTp4"), "page_token"),
    ):
        assert text in (await refused(cluster, 1, methods.LIST_CONNECTIONS, request)).message
    for request, text in (
        (pb.CloseConnectionRequest(connection_id="17"), "not a connection id"),
        (pb.CloseConnectionRequest(connection_id="1-000000-1", reason="é" * 101), "reason"),
    ):
        assert text in (await refused(cluster, 1, methods.CLOSE_CONNECTION, request)).message
