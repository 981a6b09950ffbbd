"""The alerts of clusters that are upgraded or secured one node at a time."""

import pytest

from node.base.tls.directory import LOOPBACK_HOSTS
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import LATEST, build
from tests.compatibility.test_securing import until_all
from tests.compatibility.upgrading import outdated
from tests.integration.queue_load import QueueLoad
from tests.integration.watching import until_none
from tests.operations.alerts.harness import restart_and_check, run, scenario, watched

pytestmark = pytest.mark.exhaustive


@scenario(follows=["upgrades.md#rolling-upgrades"])
async def test_the_last_release_is_upgraded_under_load(tmp_path_factory):
    cluster = LocalCluster(environment=build(LATEST, tmp_path_factory).environment)
    async with watched(cluster) as alerts, connect(cluster.servers) as client:
        async with QueueLoad(client, "load", pause_s=0.5).running() as load:
            for node_id, node in cluster.nodes.items():
                node.environment.clear()
                await restart_and_check(cluster, node_id)
                await load.progress(5)
            await until_none(lambda: outdated(cluster, client))
        await alerts.until_quiet(except_for="DeadLetters")  # The load rejects some records.


@scenario(follows=["tls.md#securing-a-running-cluster"])
async def test_a_running_cluster_is_secured(monkeypatch):
    cluster = LocalCluster()
    cluster.tls.initialize(dict.fromkeys(cluster.nodes, LOOPBACK_HOSTS))
    optional = {"tls_mode": "allowed", "auth_mode": "permissive"}
    async with watched(cluster) as alerts:
        for node_id in cluster.nodes:
            settings = cluster.tls.node_settings(node_id) | optional
            await restart_and_check(cluster, node_id, **settings)
        for node_id in cluster.nodes:
            await restart_and_check(cluster, node_id, tls_mode="preferred")
        await alerts.until_quiet()

        cluster.secure = True
        for name, value in cluster.client_environment.items():
            monkeypatch.setenv(name, value)
        await run(cluster, "user create billing")
        alerts.scrape(cluster)
        await until_all(cluster, "quorumq_tls_plaintext_connections", 0)
        for node_id in cluster.nodes:
            await restart_and_check(cluster, node_id, tls_mode="required", auth_mode="required")
        await alerts.until_quiet()
