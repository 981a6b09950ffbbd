"""Browser sessions work through every node during a rolling upgrade, and outlast it."""

from __future__ import annotations

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility.releases import LATEST, Releases
from tests.compatibility.upgrading import upgrade
from tests.integration.http_client import HttpCaller

PASSWORD = "correct horse"


async def sign_in(cluster: LocalCluster, node_id: int) -> dict[str, str]:
    caller = HttpCaller(cluster.nodes[node_id])
    return (await caller.post("session", user="ada", password=PASSWORD)).cookie


async def statuses(cluster: LocalCluster, cookie: dict[str, str]) -> set[int]:
    callers = (HttpCaller(node, cookie) for node in cluster.nodes.values())
    return {(await caller.post("security/WhoAmI")).status for caller in callers}


async def test_sessions_begin_and_end_at_any_node(release: Releases) -> None:
    async with (
        LocalCluster(environment=release(LATEST).environment, secure=True, http=True) as cluster,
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

        # A node of the release still asks the accepting node about a session that it does not know.
        cookie = await sign_in(cluster, 1)
        unknown = {name: value[:-8] + "x" * 8 for name, value in cookie.items()}
        assert await statuses(cluster, unknown) == {401}
        answer = await HttpCaller(cluster.nodes[2], unknown).send("DELETE", "session")
        assert answer.status == 200

        cookie = await sign_in(cluster, 3)
        for node_id in 2, 3:
            await upgrade(cluster, root, node_id)
            assert await statuses(cluster, cookie) == {200}
