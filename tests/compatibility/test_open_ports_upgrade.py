"""Follows the upgrade steps for ports beyond loopback, which must be possible on 0.8.0."""

import json

import aiohttp
import pytest

from node.local_cluster import LocalCluster
from node.local_node import NodeEnded
from quorumq import connect
from tests.integration.namespaces import python_in_namespace
from tests.integration.watching import in_sync

STEPS = {
    "open": {"QUORUMQ_AUTH_MODE": "disabled"},
    "logins": {"QUORUMQ_AUTH_ALLOW_PLAINTEXT_PEERS": "true"},
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["open", "logins"])
async def test_the_step_is_taken_before_an_upgrade(release, tmp_path, kind):
    (tmp_path / "root.token").write_text("0123456789abcdef" * 2)
    arguments = json.dumps([kind, release("11b16a28").environment, str(tmp_path / "root.token")])
    program = f"import asyncio, {__name__} as test; asyncio.run(test.take_step(*{arguments}))"
    result = python_in_namespace("-c", program)
    assert result.returncode == 0, result.stderr


async def take_step(kind, old_release, token_file):
    """It listens on all addresses, so it must run in a network namespace."""
    has_logins = kind == "logins"
    settings = {"auth_mode": "required", "auth_root_token_file": token_file} if has_logins else {}
    cluster = LocalCluster(environment=old_release | STEPS[kind], settings=settings)
    for node in cluster.nodes.values():
        node.settings["peer_advertise"] = node.peer_endpoint
        for name in ("peer_listen", "metrics_listen"):
            node.settings[name] = node.settings[name].replace("127.0.0.1", "0.0.0.0")

    async with cluster, connect(cluster.servers, token_file=token_file, tls=False) as client:
        await client.admin.create_topic("load")
        await client.security.create_user("prometheus")
        await client.security.grant("prometheus", "describe", cluster=True)
        token = await client.security.create_token("prometheus")
        login = {"Authorization": f"Bearer {token.secret}"}
        await client.send("load", b"record")
        await cluster.stop()
        cluster.nodes[1].environment = {}  # It lacks the step's variable.
        with pytest.raises(NodeEnded):
            await cluster.restart(1)
        assert cluster.nodes[1].exit_code == 2

        for node in cluster.nodes.values():
            node.environment = STEPS[kind]
        await cluster.start()
        await in_sync(client, "load")
        for node in cluster.nodes.values():
            url = f"http://{node.metrics_endpoint}/metrics"
            async with aiohttp.request("GET", url, headers=login) as response:
                assert response.status == 200
        assert [one.value async for one in client.reader("load", follow=False)] == [b"record"]
