"""A node whose disk hangs sends the clients of every port elsewhere, and returns by itself."""

import asyncio
from contextlib import AsyncExitStack, suppress
from uuid import uuid4

import pytest

from node.cli.nodes.cluster import problems_of, warnings_of
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.disks import hang_while_present
from tests.integration.load import WITHIN_S
from tests.integration.metrics import get
from tests.integration.ports.clients import Retried, Site
from tests.integration.ports.table import Table

pytestmark = pytest.mark.exhaustive


async def until(condition):
    async with asyncio.timeout(WITHIN_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def until_readiness_is(node, wanted):
    async def has_status():
        status, _ = await get(node, "/readyz")
        return status == wanted

    await until(has_status)


async def keep_sending(client):
    while True:
        await client.send()
        await asyncio.sleep(0.05)


async def send_until_sent_away(client):
    """The write that is in flight when its leader changes can first fail with an unknown outcome,
    which each protocol reports in its own way."""
    with suppress(Retried):
        try:
            await keep_sending(client)
        except Retried, TimeoutError:
            raise
        except Exception:
            await keep_sending(client)


@pytest.mark.parametrize("workers", [1, 2])
async def test_every_port_turns_its_clients_away_until_the_disk_works(tmp_path, workers):
    token_file, flag = tmp_path / "root.token", tmp_path / "hangs"
    token_file.write_text(uuid4().hex + uuid4().hex)
    token_file.chmod(0o600)
    settings = {"auth_mode": "required", "auth_root_token_file": token_file, "workers": workers}
    ports = dict.fromkeys(("http", "sqs", "kafka", "amqp", "redis", "activemq", "mqtt"), True)
    cluster = LocalCluster(3, settings=settings, **ports)
    sick = cluster.nodes[3]
    hang_while_present(sick, flag)

    async def names_the_disk():
        lines = warnings_of(await root.admin.get_cluster())
        return any(line.startswith("node 3: its disk hangs") for line in lines)

    async def is_healthy():
        return not problems_of(await root.admin.get_cluster())

    async def send_anew(client):
        await (await table.like(client).open()).send()

    async def be_refused(client):
        with pytest.raises(Retried):
            await send_anew(client)

    async with (
        cluster,
        connect(cluster.nodes[1].client_endpoint, token_file=token_file) as root,
        AsyncExitStack() as resources,
    ):
        resources.callback(flag.unlink, missing_ok=True)
        table = Table(cluster, Site(sick, root, resources))
        await root.security.create_user(table.user)
        await root.security.grant(table.user, "admin", topic="*")
        table.credential = await table.new_credential()
        clients = await table.created()
        await table.each(clients, lambda client: client.open())
        flag.touch()
        await table.each(clients, send_until_sent_away)
        await until_readiness_is(sick, 503)
        _, reason = await get(sick, "/readyz")
        assert "hanging disk" in reason
        await until(names_the_disk)
        await table.each(clients, be_refused)
        flag.unlink()
        await until_readiness_is(sick, 200)
        await until(is_healthy)
        await table.each(clients, send_anew)
