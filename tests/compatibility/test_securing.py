"""Follows docs/operate/tls.md: secures a busy cluster of 5c4ed57, then rotates its CA."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack

import pytest

from cluster.addresses import address_of
from node.base.startup import EXIT_OK
from node.base.tls.directory import LOOPBACK_HOSTS
from node.local_cluster import LocalCluster
from quorumq import Client, connect
from quorumq.errors import TlsMismatch, Unauthenticated
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import upgrade_all
from tests.integration.metrics import metrics
from tests.integration.queue_load import QueueLoad
from tests.integration.watching import in_sync, nodes, until_none

USER = "billing"
PAUSE_S = 0.2
PROGRESS = 20


@pytest.mark.exhaustive
async def test_a_running_cluster_is_secured_and_rotates_its_ca(release: Releases) -> None:
    """Each QueueLoad checks at its end that no record was lost or delivered twice."""
    async with (
        LocalCluster(environment=release("5c4ed57").environment) as cluster,
        AsyncExitStack() as secured,
    ):
        tls = cluster.tls
        tls.initialize(dict.fromkeys(cluster.nodes, LOOPBACK_HOSTS))
        async with (
            connect(cluster.servers) as plain,
            QueueLoad(plain, "load", pause_s=PAUSE_S).running() as old,
        ):
            await upgrade_all(cluster, plain)
            await old.progress(PROGRESS)
            mixed = {"tls_mode": "allowed", "auth_mode": "permissive"}
            await roll(cluster, plain, old, "load", lambda i: tls.node_settings(i) | mixed)
            await roll(cluster, plain, old, "load", lambda _: {"tls_mode": "preferred"})

            root = await secured.enter_async_context(
                connect(cluster.servers, ca_file=tls.ca_file, token_file=tls.root_token_file)
            )
            await root.security.create_user(USER)
            await root.security.grant(USER, "admin", topic="*/*")
            certificate, key = tls.issue_client(USER)
            user = await secured.enter_async_context(
                connect(cluster.servers, ca_file=tls.ca_file, cert_file=certificate, key_file=key)
            )
            new = await secured.enter_async_context(
                QueueLoad(user, "secured", pause_s=PAUSE_S).running()
            )
            assert (await metrics(cluster.nodes[1]))["quorumq_tls_plaintext_connections"] > 0
        await until_all(cluster, "quorumq_tls_plaintext_connections", 0)

        required = {"tls_mode": "required", "auth_mode": "required"}
        await roll(cluster, root, new, "secured", lambda _: required)
        with pytest.raises(TlsMismatch):
            await connect(cluster.servers)
        with pytest.raises(Unauthenticated):
            async with connect(cluster.servers, ca_file=tls.ca_file) as anonymous:
                await anonymous.admin.list_topics()

        await rotate_ca(cluster, root, new)
        stored = [int(one.value or b"") async for one in root.reader("load", follow=False)]
        assert sorted(stored) == list(range(old.sent))


async def roll(
    cluster: LocalCluster,
    client: Client,
    load: QueueLoad,
    topic: str,
    settings: Callable[[int], Mapping[str, str]],
) -> None:
    for node_id, node in cluster.nodes.items():
        assert await cluster.stop_node(node_id) == EXIT_OK
        node.settings.update(settings(node_id))
        await cluster.restart(node_id)
        await in_sync(client, topic)
        await load.progress(PROGRESS)


async def rotate_ca(cluster: LocalCluster, root: Client, load: QueueLoad) -> None:
    tls, pids = cluster.tls, [node.pid for node in cluster.nodes.values()]
    old_ca = tls.ca_file.read_text()
    tls.rotate_authority()
    await until_all(cluster, "quorumq_tls_trusted_cas", 2)
    await load.progress(PROGRESS)

    tls.renew_client(USER)
    for node_id in cluster.nodes:
        tls.renew_node(node_id)

    async def old_certificates() -> list[int]:
        return [
            node_id
            for node_id, node in cluster.nodes.items()
            if ssl.get_server_certificate(address_of(node.metrics_endpoint))
            != tls.node_files(node_id)[0].read_text()
        ]

    await until_none(old_certificates)
    await load.progress(PROGRESS)

    tls.retire_authorities()
    await until_all(cluster, "quorumq_tls_trusted_cas", 1)
    await load.progress(PROGRESS)
    await in_sync(root, "secured")

    async def troubles() -> list[str]:
        return [why for node in (await nodes(root)).values() if (why := node.connection_trouble)]

    await until_none(troubles)
    assert [node.pid for node in cluster.nodes.values()] == pids
    (old_ca_file := cluster.base_dir / "old-ca.pem").write_text(old_ca)
    with pytest.raises(TlsMismatch):
        await connect(cluster.servers, ca_file=old_ca_file, token_file=tls.root_token_file)


async def until_all(cluster: LocalCluster, metric: str, expected: float) -> None:
    async def others() -> list[float]:
        values = [(await metrics(node))[metric] for node in cluster.nodes.values()]
        return [value for value in values if value != expected]

    await until_none(others)
