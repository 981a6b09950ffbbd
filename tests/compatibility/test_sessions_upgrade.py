"""Browser sessions work through every node while older nodes still keep only their own."""

from __future__ import annotations

import pytest

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.upgrading import upgrade
from tests.integration.http_client import HttpCaller

PASSWORD = "correct horse"


async def sign_in(cluster: LocalCluster, node_id: int) -> dict[str, str]:
    caller = HttpCaller(cluster.nodes[node_id])
    return (await caller.post("session", user="ada", password=PASSWORD)).cookie


async def statuses(cluster: LocalCluster, cookie: dict[str, str]) -> set[int]:
    callers = (HttpCaller(node, cookie) for node in cluster.nodes.values())
    return {(await caller.post("security/WhoAmI")).status for caller in callers}


@pytest.mark.parametrize(
    "commit", [pytest.param("ef639244", marks=pytest.mark.exhaustive), "11b16a28"]
)
async def test_sessions_begin_and_end_at_any_node(release: Releases, commit: str) -> None:
    async with (
        LocalCluster(environment=release(commit).environment, secure=True, http=True) as cluster,
        connect(cluster.servers, **cluster.client_options) as root,
    ):
        await root.admin.create_topic("load")  # `upgrade` waits for its replicas.
        await root.security.create_user("ada", password=PASSWORD)
        await upgrade(cluster, root, 1)
        for accepting, ending in ((1, 1), (1, 2), (2, 1)):
            cookie = await sign_in(cluster, accepting)
            assert await statuses(cluster, cookie) == {200}
            answer = await HttpCaller(cluster.nodes[ending], cookie).send("DELETE", "session")
            assert answer.status == 200
            assert await statuses(cluster, cookie) == {401}

        of_new_node = await sign_in(cluster, 1)
        of_old_node = await sign_in(cluster, 3)
        await upgrade(cluster, root, 2)
        assert await statuses(cluster, of_old_node) == {200}
        await upgrade(cluster, root, 3)
        assert await statuses(cluster, of_old_node) == {401}
        cluster.kill(1)
        await HttpCaller(cluster.nodes[3], of_new_node).call("security/WhoAmI")
