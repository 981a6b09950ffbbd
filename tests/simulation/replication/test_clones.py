"""Copies of data directories start beside the nodes that they were taken from."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest

from cluster.admission import REPORTED_FOR_S
from cluster.api import DuplicateNode
from cluster.worker_address import WORKER_ID_STEP, worker_endpoint
from node.cli.nodes.cluster import problems_of, warnings_of
from quorumq import methods
from quorumq.v1 import admin_pb2 as pb
from tests.simulation.admin_harness import ask
from tests.simulation.disk_copies import clones_of
from tests.simulation.harness import simulated
from tests.simulation.reading_harness import Writer

pytestmark = pytest.mark.longer


def now():
    return asyncio.get_running_loop().time()


@simulated.extend
async def in_production(cluster):
    await cluster.create_topic("default/t", partitions=1)
    await Writer(cluster, 0).write(3)
    yield cluster


@asynccontextmanager
async def cloned(cluster, *node_ids, label=""):
    site = await clones_of(cluster, node_ids, label=label)
    try:
        yield site
    finally:
        site.failures.clear()
        await site.close()


async def run_until_refused(site, node_id):
    """Returns the error with which the clone stops, once it has stopped."""
    clone = site.nodes[node_id]
    clone.start()
    await site.until(lambda: site.failures, "the end of the clone", within_s=3)
    await asyncio.sleep(0.05)
    await clone.crash()
    _, error = site.failures[0]
    site.failures.clear()
    assert isinstance(error, DuplicateNode)
    assert not clone.admitted_by
    return str(error)


async def restart(cluster, node_id):
    await cluster.nodes[node_id].stop()
    cluster.nodes[node_id].start()
    await rejoined(cluster, node_id)


async def rejoined(cluster, node_id):
    """Waits until all nodes hear the node, and have it at its address."""
    node = cluster.nodes[node_id]

    def knows_it(broker):
        member = broker.catalog.member(node_id)
        is_registered = member is not None and member.peer_endpoint == node.endpoint
        return is_registered and broker.cluster.is_alive(node_id) and broker.controller.leader_node

    await cluster.until(lambda: all(map(knows_it, cluster.brokers())), f"node {node_id}")


async def health(cluster):
    seen = await ask(cluster, 1, methods.GET_CLUSTER, pb.GetClusterRequest())
    return problems_of(seen) + warnings_of(seen)


def move(cluster, node_id):
    node = cluster.nodes[node_id]
    node.endpoint = f"moved-{node_id}:9500"
    node.initial_peers = {**cluster.initial_peers, node_id: node.endpoint}
    return node


@pytest.mark.parametrize("keeps_settings", [False, True])
@pytest.mark.parametrize("leads_controller", [False, True])
@in_production
async def test_a_clone_is_refused_and_both_sides_say_why(
    cluster, *, keeps_settings, leads_controller, caplog
):
    leader = cluster.brokers()[0].controller.leader_node
    node_id = leader if leads_controller else leader % 3 + 1
    async with cloned(cluster, node_id) as site:
        clone = site.nodes[node_id]
        if keeps_settings:
            clone.listens_elsewhere = clone.endpoint
            clone.endpoint = cluster.nodes[node_id].endpoint
        error = await run_until_refused(site, node_id)
    assert f"that node is running at node-{node_id}:9500" in error
    logged = [one.getMessage() for one in caplog.records if one.levelno == logging.ERROR]
    assert any(f"is on clone-{node_id}," in text for text in logged)
    findings = await health(cluster)
    assert findings
    assert all(f"refused a second process as node {node_id}" in text for text in findings)
    assert all(("same peer_advertise" in text) == keeps_settings for text in findings)
    assert cluster.brokers()[0].controller.leader_node == leader


@in_production
async def test_the_warning_ends(cluster):
    async with cloned(cluster, 3) as site:
        await run_until_refused(site, 3)
    for broker in cluster.brokers():  # Ten idle minutes would take long to simulate.
        for duplicate in broker.cluster.admission._duplicates.values():
            duplicate.refused_at -= REPORTED_FOR_S - 5
    assert await health(cluster)
    await asyncio.sleep(5)
    assert await health(cluster) == []


@in_production
async def test_a_refused_clone_stays_out_while_everything_else_restarts(cluster):
    async with cloned(cluster, 3) as site:
        await run_until_refused(site, 3)
        for node in cluster.nodes.values():
            await node.crash()
        cluster.nodes[1].start()
        cluster.nodes[2].start()
        await run_until_refused(site, 3)
    cluster.nodes[3].start()
    await rejoined(cluster, 3)


@in_production
async def test_a_copy_from_an_earlier_run_is_refused_while_the_original_is_down(cluster):
    async with cloned(cluster, 3) as site:
        await restart(cluster, 3)
        await cluster.nodes[3].stop()
        assert "has run at node-3:9500 since" in await run_until_refused(site, 3)
    cluster.nodes[3].start()
    await rejoined(cluster, 3)


@in_production
async def test_a_clone_that_ignores_its_refusal_stays_out_while_the_original_restarts(cluster):
    async with cloned(cluster, 3) as site:
        clone = site.nodes[3]
        clone.start()
        clone.broker.cluster.refused = lambda *_: None
        await asyncio.sleep(1)
        await cluster.nodes[3].stop()
        await asyncio.sleep(3)
        cluster.nodes[3].start()
        await rejoined(cluster, 3)
        assert not clone.admitted_by


@in_production
async def test_a_node_that_is_heard_but_cannot_be_called_keeps_its_place(cluster):
    async with cloned(cluster, 3) as site:
        await cluster.nodes[3].stop()
        cluster.nodes[3].listens_elsewhere = "behind-a-firewall:9500"
        cluster.nodes[3].start()
        await cluster.until(lambda: len(cluster.nodes[3].admitted_by) == 2, "its streams")
        await asyncio.sleep(0.5)
        site.nodes[3].start()
        await asyncio.sleep(3)
        assert not site.nodes[3].admitted_by


@pytest.mark.parametrize("gap_s", [0, 2])
@in_production
async def test_copies_of_all_nodes_leave_production_alone(cluster, *, gap_s):
    async with cloned(cluster, 1, 2, 3) as site:
        for clone in site.nodes.values():
            clone.start()
            await asyncio.sleep(gap_s)
        await asyncio.sleep(3)
        assert not any(clone.admitted_by for clone in site.nodes.values())
    for node_id in cluster.nodes:
        await rejoined(cluster, node_id)


@pytest.mark.parametrize("workers", [1, 2])
@in_production
async def test_copies_with_a_label_form_a_cluster_of_their_own(cluster, *, workers):
    """That holds after a refusal, and while production is down."""
    async with cloned(cluster, *cluster.nodes) as site:
        await run_until_refused(site, 1)
        await cluster.nodes[2].stop()
        for clone in site.nodes.values():
            clone.cluster_label = "staging"
            clone.start()
            await asyncio.sleep(1)
        for node_id in site.nodes:
            await rejoined(site, node_id)
        reached = set().union(*(clone.admitted_by for clone in site.nodes.values()))
        assert reached == {clone.endpoint for clone in site.nodes.values()}
        assert not site.failures
    cluster.nodes[2].start()
    await rejoined(cluster, 2)


@pytest.mark.parametrize("node_ids", [(3,), (2, 3), (1, 2, 3)])
@in_production
async def test_nodes_that_move_return_without_a_warning(cluster, *, node_ids):
    await asyncio.gather(*(cluster.nodes[node_id].stop() for node_id in node_ids))
    await asyncio.sleep(1)
    moved = [move(cluster, node_id) for node_id in node_ids]
    began = now()
    for node in moved:
        node.initial_peers |= {one.node_id: one.endpoint for one in moved}
        node.start()
    for node_id in node_ids:
        await rejoined(cluster, node_id)
    assert now() - began < (0.5 if len(node_ids) == 1 else 3)
    await asyncio.sleep(3)
    assert await health(cluster) == []


@in_production
async def test_the_old_machine_of_a_node_that_has_moved_is_refused(cluster):
    """The settings of the other nodes still have its address."""
    await cluster.nodes[3].stop()
    async with cloned(cluster, 3) as site:
        site.nodes[3].endpoint = "node-3:9500"
        move(cluster, 3).start()
        await rejoined(cluster, 3)
        await restart(cluster, 1)
        assert "running at moved-3:9500" in await run_until_refused(site, 3)


@in_production
async def test_a_copy_from_before_a_disk_was_replaced_does_not_disturb_the_successor(cluster):
    async with cloned(cluster, 3) as site:
        await cluster.nodes[3].crash(wipe=True)
        cluster.nodes[3].start()
        await cluster.until(lambda: cluster.nodes[3].cluster_id, "its return")
        await rejoined(cluster, 3)
        site.nodes[3].start()
        await asyncio.sleep(1)
        assert not any(one.cluster.trouble(3) for one in cluster.brokers())
        assert site.nodes[3].broker.cluster.trouble(1).code == "REPLACED"
        await site.until(lambda: site.failures, "the end of the clone")
        assert "was removed or replaced" in str(site.failures[0][1])


@in_production(workers=2)
async def test_the_other_workers_of_a_refused_clone_stay_out(cluster):
    """The refusal of worker 0 can end the clone before they have been refused themselves."""
    worker_id = 3 + WORKER_ID_STEP
    async with cloned(cluster, 3, worker_id) as site:
        await run_until_refused(site, 3)
        await cluster.machines[3].crash()
        worker = site.nodes[worker_id]
        worker.endpoint = worker_endpoint(site.nodes[3].endpoint, 1)
        worker.start()
        await asyncio.sleep(2)
        assert not worker.admitted_by
    cluster.machines[3].start()
    await rejoined(cluster, worker_id)


@in_production(workers=2)
async def test_the_workers_of_a_node_move_with_it(cluster):
    machine = cluster.machines[3]
    await machine.stop()
    await asyncio.sleep(1)
    first, worker = move(cluster, 3), machine.others[1]
    worker.endpoint = worker_endpoint(first.endpoint, 1)
    worker.initial_peers = {3: first.endpoint, worker.node_id: worker.endpoint}
    began = now()
    machine.start()
    await rejoined(cluster, worker.node_id)
    assert now() - began < 1
    assert await health(cluster) == []
