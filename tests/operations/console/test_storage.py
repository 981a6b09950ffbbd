"""An operator tiers a topic, limits its uploads and checks the encryption in the console."""

import os
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import expect

from node.local_cluster import LocalCluster
from tests.integration.watching import until_none

pytestmark = pytest.mark.exhaustive


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    settings = {"remote_store": str(tmp_path_factory.mktemp("remote"))}
    async with LocalCluster(1, http=True, encrypted=True, settings=settings) as started:
        yield started


async def test_a_topic_is_tiered_under_a_transfer_limit(console, client):
    await client.admin.create_topic("events")
    for _ in range(20):
        await client.send("events", os.urandom(500_000))
    await console.open("nodes")
    await expect(console.row("Nodes", "Node 1")).to_contain_text("Encrypted")
    await console.press("Limit transfers")
    await console.submit("Save", {"Size per second": "64 KiB"})
    await console.shows("Saved the limit")

    await console.open("topics/events")
    await console.press("Edit")
    await console.dialog.get_by_text("More settings").click()
    await console.submit("Save", {"Local retention size": "1 MiB"})
    await console.shows("local 1 MiB")
    await console.open("nodes")
    await expect(console.row("Transfers", "Uploads")).to_contain_text("64 KiB/s")
    await console.photograph("transfers")
    await console.press("Limit transfers")
    await console.submit("Save", {"Size per second": "0"})

    await console.open("topics/events")
    await console.shows("MiB remote")
    await console.follow("Partitions")
    await console.shows("First local offset")
    await console.photograph("tiered-partitions")


async def test_the_store_is_taken_back_from_another_owner(cluster, console, client):
    async def is_owner():
        return not (await client.admin.get_cluster()).nodes[0].remote_ownership_problem

    cluster_id = (await client.admin.get_cluster()).cluster_id
    folder = Path(cluster.nodes[1].settings["remote_store"], cluster_id)
    (claim := folder / f"owner/claim-1-1-{7:016x}").mkdir(parents=True)
    (claim / "marker").touch()
    await cluster.stop_node(1)
    await cluster.restart(1)
    await until_none(is_owner)
    await console.open("")
    await console.shows("does not own its remote store")
    await console.open("nodes/1")
    await console.press("Own the remote store")
    await console.submit("Take ownership", {"Type remote store to confirm": "remote store"})
    assert await is_owner()
