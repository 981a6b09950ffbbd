"""A monitoring port beyond loopback shows metrics only to callers who may describe the cluster."""

import asyncio
import base64

import aiohttp
import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.namespaces import python_in_namespace
from tests.integration.watching import until_none
from tests.tiers import tiered

pytestmark = pytest.mark.longer

PASSWORD = "an-example-password"


@pytest.mark.parametrize("workers", tiered([1, 2]))
def test_metrics_need_a_login_and_the_probes_do_not(workers):
    program = f"import asyncio, {__name__} as test; asyncio.run(test.check_scrapers({workers}))"
    result = python_in_namespace("-c", program)
    assert result.returncode == 0, result.stderr


def basic(password):
    return f"Basic {base64.b64encode(f'prometheus:{password}'.encode()).decode()}"


async def check_scrapers(workers):
    """It listens on all addresses, so it must run in a network namespace."""
    cluster = LocalCluster(2, secure=True, workers=workers)
    node = cluster.nodes[1]
    node.settings["metrics_listen"] = node.metrics_endpoint.replace("127.0.0.1", "0.0.0.0")

    async def status(authorization=None, path="/metrics"):
        url = f"https://{node.metrics_endpoint}{path}"
        headers = {"Authorization": authorization} if authorization else {}
        try:
            async with session.get(url, headers=headers, ssl=False) as response:
                assert ("quorumq_ready" in await response.text()) <= (response.status == 200)
                return response.status
        except aiohttp.ClientConnectionError:
            return None

    async def until(expected, *request):
        async def difference():
            found = await status(*request)
            return None if found == expected else f"the status is {found}"

        await until_none(difference)

    async with cluster, aiohttp.ClientSession() as session:
        async with connect(cluster.servers, **cluster.client_options) as root:
            await root.security.create_user("prometheus", password=PASSWORD)
            token = f"Bearer {(await root.security.create_token('prometheus')).secret}"
            assert await status(path="/healthz") == 200
            await until(200, None, "/readyz")
            for wrong in (None, "Bearer wrong", "Bearer é", "Basic !", basic("a-wrong-password")):
                assert await status(wrong) == 401, wrong
            assert await status(token) == 403
            await root.security.grant("prometheus", "describe", cluster=True)
            logins = (token, None, basic(PASSWORD))
            assert await asyncio.gather(*map(status, logins)) == [200, 401, 200]
            await root.security.alter_user("prometheus", disabled=True)
            await until(401, token)

        cluster.kill(2)
        for is_empty in (False, True):
            cluster.kill(1)
            if is_empty:
                cluster.wipe(1)
            node.start()  # It finds no majority.
            await until(200, f"Bearer {cluster.tls.root_token_file.read_text().strip()}")
            assert (await status(), await status(token)) == (401, 503)
        assert "Traceback" not in node.log_path.read_text()
