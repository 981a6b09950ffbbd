"""The copies of a cluster that start under a new label leave the sources of its mirrors alone."""

import asyncio

import pytest

from quorumq import methods
from quorumq.v1 import mirrors_pb2 as pb
from tests.simulation.mirrors.harness import NAME, two_sites

pytestmark = pytest.mark.longer


async def send(site, value):
    async with site.client.producer("orders") as producer:
        await producer.send(value)


async def restart(site, label):
    for node in site.cluster.nodes.values():
        await node.stop()
    for node in site.cluster.nodes.values():
        node.cluster_label = label
        node.start()
    await asyncio.sleep(10)


async def relabelled(source, standby):
    """Copies one record, and restarts the standby under a label. Returns its later connections."""
    await source.client.admin.create_topic("orders")
    await send(source, b"first")
    await standby.mirror()
    await standby.caught_up()
    standby.link.cut()
    await send(source, b"second")
    for node in standby.cluster.nodes.values():
        await node.stop()
    standby.link.heal()
    reached = []
    server = standby.link.server
    standby.link.server = lambda endpoint: reached.append(endpoint) or server(endpoint)
    for node in standby.cluster.nodes.values():
        node.cluster_label = "staging"
        node.start()
    await standby.until(lambda one: one.state == pb.MIRROR_STATE_PAUSED)
    await asyncio.sleep(30)
    return reached


@pytest.mark.exhaustive
@two_sites(nodes=(1, 3))
async def test_a_mirror_is_paused_until_it_is_resumed_under_the_new_label(source, standby):
    reached = await relabelled(source, standby)
    assert any("cluster_label" in one.message for one in (await standby.status()).notices)
    with pytest.raises(Exception, match="another cluster_label"):
        await standby.promote()
    assert (reached, len(await standby.read("orders"))) == ([], 1)

    await standby.alter(paused=False)
    await restart(standby, "staging")
    status = await standby.caught_up()
    assert (status.state, list(status.notices)) == (pb.MIRROR_STATE_RUNNING, [])
    assert reached
    assert len(await standby.read("orders")) == 2
    await standby.mirror()  # The label makes no other mirror of it.
    await restart(standby, "")
    assert (await standby.status()).state == pb.MIRROR_STATE_PAUSED


@pytest.mark.parametrize("is_promoted", [False, True])
@two_sites(nodes=1)
async def test_the_end_of_the_mirror_does_not_reach_the_source(source, standby, *, is_promoted):
    reached = await relabelled(source, standby)
    if is_promoted:
        await standby.promote(force=True)
        await send(standby, b"staged")
    await standby.call(methods.DELETE_MIRROR, pb.DeleteMirrorRequest(name=NAME, delete_topics=True))
    await standby.cluster.until(lambda: not standby.catalog.mirrors, "the deletion")
    assert (reached, len(source.catalog.mirrors)) == ([], 1)
