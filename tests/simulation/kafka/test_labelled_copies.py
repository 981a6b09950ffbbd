"""A cluster of labelled copies must not send its clients to the original cluster."""

import asyncio

import pytest
from kafka.protocol.metadata import MetadataRequest

from node.store.metadata.objects import endpoints
from quorumq import methods
from quorumq.v1 import admin_pb2
from tests.simulation.admin_harness import ask
from tests.simulation.disk_copies import clones_of
from tests.simulation.kafka.harness import with_kafka


async def hosts_named_by(site):
    """Returns the hosts to which node 1 sends Kafka clients, native clients and the CLI."""
    kafka = await site.connect().call(MetadataRequest(topics=None), 12)
    native = await ask(site, 1, methods.GET_METADATA, admin_pb2.GetMetadataRequest())
    status = await ask(site, 1, methods.GET_CLUSTER, admin_pb2.GetClusterRequest())
    nodes = *native.nodes, native.controller, *status.nodes
    named = [node.client_endpoint for node in nodes]
    named += [one for node in status.nodes for one in node.protocol_endpoints.values()]
    hosts = {endpoint.partition(":")[0] for endpoint in named if endpoint}
    return {broker.host for broker in kafka.brokers}, hosts


async def started_copies(cluster, count):
    site = await clones_of(cluster, cluster.nodes, label="staging")
    for node_id, clone in site.nodes.items():
        clone.client_endpoint = f"clone-{node_id}:9400"
        if node_id <= count:
            clone.start()
    await asyncio.sleep(10)
    return site


@pytest.mark.parametrize("count", [1, 2, 3])
@with_kafka
async def test_only_the_copies_that_have_started_are_named(cluster, *, count):
    site = await started_copies(cluster, count)
    started = {f"clone-{node_id}" for node_id in range(1, count + 1)}
    assert await hosts_named_by(site) == (started, started)
    await site.close()


@pytest.mark.exhaustive
@with_kafka
async def test_a_copy_is_no_broker_until_it_has_stored_its_listeners(cluster, *, monkeypatch):
    monkeypatch.setattr(endpoints, "_update_command", lambda *_: None)
    site = await started_copies(cluster, 2)
    assert await hosts_named_by(site) == ({"clone-1"}, {"clone-1", "clone-2"})
    await site.close()
