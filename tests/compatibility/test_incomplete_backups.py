"""Backups of release a23290fc stay usable, and `verify` exposes one that omitted a topic."""

import asyncio
import os

import pytest

from node.cli.framework import failures
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.upgrading import upgrade_all
from tests.integration.backups import (
    create,
    eventually,
    has_records,
    produce,
    pull,
    restore,
    values,
)
from tests.integration.command import quorumq
from tests.simulation.backup.harness import is_release, once


@pytest.mark.exhaustive
@pytest.mark.timeout(180)
async def test_verify_names_the_topic_that_an_older_command_left_out(release, tmp_path):
    old, store, newer = release("a23290fc"), tmp_path / "old", tmp_path / "new"
    async with (
        LocalCluster(1, environment=old.environment) as cluster,
        await connect(cluster.servers) as client,
    ):
        command = "-m", "node", "--server", cluster.servers, "backup"
        for name in ("orders", "large"):
            await client.admin.create_topic(name)
        await produce(client, "orders", [b"order"])
        large = [os.urandom(256 << 10) for _ in range(24)]
        await produce(client, "large", large)

        async def has_begun():
            return (store / "records").exists()

        creation = asyncio.create_task(old.output(*command, "create", store, "--rate", "1MiB"))
        await eventually(has_begun)
        await client.admin.alter_topic("orders", partitions=2)
        await creation
        await client.admin.create_topic("later")

        exposed = await quorumq(cluster, "backup", "verify", str(store))
        assert exposed.code == failures.OTHER
        assert exposed.err.rstrip().endswith("it lacks topic default/orders")
        offline = await quorumq(cluster, "-o", "json", "backup", "verify", str(store), "--offline")
        assert not offline.json["compared_with_cluster"]
        await upgrade_all(cluster, client)
        await restore(client, store, {"large": "copy"})
        assert await values(client, "copy") == large

        await create(client, newer)
        verifying = "-o", "json", "backup", "verify", str(newer)
        assert (await quorumq(cluster, *verifying)).json["compared_with_cluster"]
        cluster.kill(1)
        alone = await quorumq(cluster, *verifying)
        assert (alone.json["intact"], "was not compared" in alone.err) == (True, True)


@pytest.mark.exhaustive
@pytest.mark.timeout(180)
async def test_letters_that_older_nodes_route_during_a_backup_are_restored(release, tmp_path):
    async with (
        LocalCluster(1, environment=release("a23290fc").environment) as cluster,
        await connect(cluster.servers) as client,
    ):
        routing = client.routing
        await routing.declare_queue("failed")
        await routing.declare_queue(
            "jobs", dead_letter_exchange="", dead_letter_routing_key="failed"
        )
        await produce(client, "jobs", [b"job"])
        (job,) = await pull(client, "jobs", "queue", 1, lease_ms=600_000)
        failed_id = (await client.admin.describe_topic("failed")).topic.topic_id

        async def reject():
            await client.settle([job.receipt], "dead_letter")
            await has_records(client, "failed", 1)

        await create(
            client,
            tmp_path,
            once(lambda r: is_release(r) and r.place.topic_id == failed_id, reject),
        )
        await upgrade_all(cluster, client)
        await restore(client, tmp_path, {"failed": "copy"})
        assert await values(client, "copy") == [b"job"]
