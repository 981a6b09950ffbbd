"""One rolling upgrade from release df9194ee, shared by the checks in `upgrade_checks/`."""

from __future__ import annotations

import importlib
import pkgutil

from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility import upgrade_checks
from tests.compatibility.releases import Releases
from tests.compatibility.test_upgrade import SETTINGS, outdated, upgrade
from tests.integration.watching import until_none

LISTENERS = dict.fromkeys(("http", "sqs", "kafka", "amqp", "redis", "activemq"), True)


async def test_data_and_behaviour_survive_the_upgrade(release: Releases) -> None:
    old = release("df9194ee").environment
    async with (
        LocalCluster(environment=old, settings=SETTINGS, **LISTENERS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load")  # `upgrade` waits for its replicas.
        checks = [
            importlib.import_module(f"{upgrade_checks.__name__}.{module.name}").check(
                cluster, client
            )
            for module in pkgutil.iter_modules(upgrade_checks.__path__)
        ]
        for check in checks:
            await anext(check)
        await upgrade(cluster, client, 1)
        assert (await client.admin.get_cluster()).machine_version == 15
        for check in checks:
            await anext(check)
        for node_id in (2, 3):
            await upgrade(cluster, client, node_id)
        await until_none(lambda: outdated(cluster, client))
        for check in checks:
            assert await anext(check, "ended") == "ended", f"{check} yields more than twice"
