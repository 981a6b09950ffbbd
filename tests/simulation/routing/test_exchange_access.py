"""Tests the rights, quotas and audit entries of exchanges."""

import asyncio
import json
from dataclasses import replace

import pytest

from node.api.exchanges.publishing import RoutedMessage
from node.api.queues.calls import QueueSpec
from quorumq.v1 import routing_pb2 as pb
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.api.adapters import api_of
from tests.simulation.api.secured import refused, root, secured
from tests.simulation.routing.exchanges import RoutingCaller


async def user(setup, name, *rights):
    return RoutingCaller(setup.cluster, 2, await setup.user(name, *rights), "shop")


@secured
async def test_routing_opens_no_way_around_the_rights(setup):
    admin = RoutingCaller(setup.cluster, 1, root, "shop")
    await admin.exchange("orders")
    await admin.bind("orders", "jobs")
    tenant = await user(setup, "tenant", "admin shop/own*", "consume shop/orders queue")
    await tenant.queues("own")
    await tenant.exchange("own-x")
    await tenant.bind("own-x", "own")
    for call in (
        tenant.bind("orders", "own"),
        tenant.bind("orders", exchange="own-x"),
        tenant.bind("own-x", "jobs"),
        tenant.bind("own-x", exchange="orders"),
        tenant.unbind("orders", "jobs"),
        tenant.exchange("own-y", alternate_exchange="orders"),
        tenant.exchange("own-y", alternate_exchange=""),
        tenant.exchange("own-x", default_alternate_exchange="orders"),
        tenant.publish("orders"),
        tenant.publish("missing"),
        tenant.publish("", "own", "jobs"),
        tenant.delete("orders"),
    ):
        with refused("PERMISSION_DENIED"):
            await call
    result = await tenant.publish("own-x", headers=[Header(name="reply-to", value=b"jobs")])
    assert "named in reply-to" in result.error.message
    assert await tenant.reached("", "own") == ["own"]
    assert [row.source for row in (await tenant.bindings()).bindings] == ["own-x"]
    listed = await tenant.call("list_exchanges", pb.ListExchangesRequest, all_namespaces=True)
    assert [row.name for row in listed.exchanges] == ["own-x"]

    await setup.grant("tenant", "produce shop/orders", "produce shop/*")
    await tenant.exchange("own-y", alternate_exchange="")
    await setup.revoke("tenant", "produce shop/*")
    await asyncio.sleep(1)
    assert await tenant.publish("orders") == pb.PublishResult(queue_count=1)
    entries = map(json.loads, (setup.folder / "audit").read_text().splitlines())
    outcomes = {(entry["operation"], entry["outcome"]) for entry in entries}
    assert {("DeclareExchange", "OK"), ("Bind", "OK"), ("Publish", "PERMISSION_DENIED")} <= outcomes


@pytest.mark.longer
@secured
async def test_a_lagging_node_checks_the_right_on_the_topic_of_a_new_queue(setup):
    cluster, who = setup.cluster, await setup.user("tenant", "admin shop/own*")
    leader = cluster.nodes[1].broker.controller.leader_node
    lagging = leader % 3 + 1
    context = replace(who(), namespace="shop")
    publisher = await api_of(cluster, lagging).routing.open_publisher(context)
    cluster.network.isolate(lagging, cluster.nodes)
    resolving = asyncio.create_task(publisher.resolve("", ("own",), list))
    spec = QueueSpec(topic="jobs", subscription="other")
    await api_of(cluster, leader).queues.declare("own", spec, replace(root(), namespace="shop"))
    cluster.network.heal()
    with refused("PERMISSION_DENIED"):
        await resolving


@pytest.mark.longer
@secured
async def test_an_open_publisher_is_paced_and_loses_revoked_rights(setup):
    who = await setup.user("sender", "produce default/amq.*")
    await setup.quota(principal="sender", produce_bytes_per_s=1_000)
    publisher = await setup.api.routing.open_publisher(who())
    route = await publisher.resolve("amq.fanout", ("",), list)
    assert publisher.has_room
    publisher.submit([RoutedMessage(route, Record(value=bytes(3_000)).SerializeToString())], len)
    assert not publisher.has_room
    began = asyncio.get_running_loop().time()
    await publisher.room()
    assert 2 <= asyncio.get_running_loop().time() - began < 2.5

    await setup.revoke("sender", "produce default/amq.*")
    await asyncio.sleep(2)
    assert publisher.route("amq.fanout", ("",), list) is None
    with refused("PERMISSION_DENIED"):
        await publisher.resolve("amq.fanout", ("",), list)
    await setup.grant("sender", "produce default/amq.*")
    assert await publisher.resolve("amq.fanout", ("",), list)
    publisher.close()
