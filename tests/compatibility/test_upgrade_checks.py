"""One rolling upgrade from each recent release, shared by a package of checks."""

from __future__ import annotations

import importlib
import pkgutil
from types import ModuleType

import pytest

from cluster import features
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.compatibility import (
    upgrade_checks,
    upgrade_checks_22,
    upgrade_checks_24,
    upgrade_checks_26,
    upgrade_checks_27,
)
from tests.compatibility.releases import Releases
from tests.compatibility.test_upgrade import SETTINGS, outdated, upgrade
from tests.integration.watching import until_none

LISTENERS = dict.fromkeys(("http", "sqs", "kafka", "amqp", "redis", "activemq"), True)


@pytest.mark.parametrize(
    ("commit", "version", "package"),
    [
        pytest.param("df9194ee", 15, upgrade_checks, id="df9194ee", marks=pytest.mark.exhaustive),
        pytest.param(
            "5d78f39d", 22, upgrade_checks_22, id="5d78f39d", marks=pytest.mark.exhaustive
        ),
        pytest.param("2d91155b", 24, upgrade_checks_24, id="2d91155b"),
        pytest.param("caa75d83", 26, upgrade_checks_26, id="caa75d83"),
        pytest.param("48456098", 27, upgrade_checks_27, id="48456098"),
    ],
)
async def test_data_and_behaviour_survive_the_upgrade(
    release: Releases, commit: str, version: int, package: ModuleType
) -> None:
    old = release(commit).environment
    listeners = LISTENERS | {"mqtt": version >= features.MQTT}
    async with (
        LocalCluster(environment=old, settings=SETTINGS, **listeners) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load")  # `upgrade` waits for its replicas.
        checks = [
            importlib.import_module(f"{package.__name__}.{module.name}").check(cluster, client)
            for module in pkgutil.iter_modules(package.__path__)
        ]
        for check in checks:
            await anext(check)
        await upgrade(cluster, client, 1)
        assert (await client.admin.get_cluster()).machine_version == version
        for check in checks:
            await anext(check)
        for node_id in (2, 3):
            await upgrade(cluster, client, node_id)
        await until_none(lambda: outdated(cluster, client))
        for check in checks:
            assert await anext(check, "ended") == "ended", f"{check} yields more than twice"
