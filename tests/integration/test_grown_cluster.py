"""Real nodes of a cluster that grew from one lose their disks."""

from __future__ import annotations

import asyncio

import pytest

from node.base.startup import WrongDataFolder
from node.cli.framework import failures
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.load import WITHIN_S
from tests.integration.test_cli import quorumq


async def healthy(cluster: LocalCluster) -> None:
    async with asyncio.timeout(WITHIN_S):
        health = await quorumq(cluster, "cluster", "health")
        while health.code != failures.OK:
            health = await quorumq(cluster, "cluster", "health")


@pytest.mark.exhaustive
@pytest.mark.parametrize("secure", [False, True])
async def test_an_unused_second_cluster_is_abandoned(
    secure: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LocalCluster(1, secure=secure, settings={"dead_after_ms": "2000"}) as cluster:
        for name, value in cluster.client_environment.items():
            monkeypatch.setenv(name, str(value))
        assert (await quorumq(cluster, "topic", "create", "orders")).code == failures.OK
        await quorumq(cluster, "produce", "orders", given=b"early\n")
        first = cluster.nodes[1]
        for _ in range(2):
            node = cluster.nodes[await cluster.add_node()]
            await quorumq(cluster, "cluster", "add-node", str(node.node_id), node.peer_endpoint)
        await healthy(cluster)
        del first.settings["peers"]
        for node_id in cluster.nodes:
            cluster.kill(node_id)
        cluster.wipe(1)
        first.start()
        await cluster.wait_ready([1])
        for node_id in (2, 3):
            cluster.nodes[node_id].start()
        async with asyncio.timeout(WITHIN_S):
            while "joining cluster" not in first.log_path.read_text():  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        await cluster.wait_ready()
        await healthy(cluster)
        assert "second cluster" in (first.data_dir / "set-aside-1" / "reason.txt").read_text()
        read = ("read", "orders", "--from", "earliest", "--value")
        assert (await quorumq(cluster, "--server", first.client_endpoint, *read)).out == "early\n"
        strict = await quorumq(cluster, "cluster", "health", "--strict")
        assert strict.code == failures.OTHER
        assert strict.out.startswith("healthy, but --strict fails because of ")
        assert "node 1 has no other node in `peers`" in strict.err


@pytest.mark.exhaustive
async def test_a_second_cluster_with_data_stops_and_stays_stopped() -> None:
    async with LocalCluster(1) as cluster:
        first, second = cluster.nodes[1], cluster.nodes[await cluster.add_node()]
        await healthy(cluster)
        del first.settings["peers"]
        for node_id in cluster.nodes:
            cluster.kill(node_id)
        cluster.wipe(1)
        first.start()
        await cluster.wait_ready([1])
        assert (await quorumq(cluster, "topic", "create", "stray")).code == failures.OK
        second.start()
        assert await first.wait_ended(timeout_s=WITHIN_S) == WrongDataFolder.exit_code
        second.kill()
        first.start()
        assert await first.wait_ended(timeout_s=WITHIN_S) == WrongDataFolder.exit_code
        assert "What clients stored here is not in that cluster" in first.log_path.read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize("workers", [1, 2])
async def test_one_command_recovers_from_a_lost_majority(workers: int) -> None:
    async with LocalCluster(3, workers=workers) as cluster:
        await quorumq(cluster, "topic", "create", "orders", "--partitions", "3")
        await quorumq(cluster, "produce", "orders", given=b"early\n")
        await healthy(cluster)
        for node_id in (2, 3):
            cluster.kill(node_id)
        recover = ("cluster", "recover", "--all")
        async with asyncio.timeout(WITHIN_S):
            preview = await quorumq(cluster, *recover, "--dry-run")
            while (
                "- recover 3 partitions" not in preview.out or "node 2, node 3" not in preview.out
            ):
                preview = await quorumq(cluster, *recover, "--dry-run")
        assert "add --lost 2" in (await quorumq(cluster, *recover, "--yes")).err
        lost = ("--lost", "2", "--lost", "3")
        assert (await quorumq(cluster, *recover, *lost)).code == failures.USAGE
        done = await quorumq(cluster, "-o", "json", *recover, *lost, "--yes")
        assert [row["outcome"] for row in done.json["partitions"]] == ["recovered"] * 3
        async with connect(cluster.nodes[1].client_endpoint) as client:
            await client.send("orders", b"late")
        for node_id in (2, 3):
            cluster.wipe(node_id)
            cluster.nodes[node_id].start()
        await cluster.wait_ready()
        await healthy(cluster)
