"""One upgrade from each recent release, shared by a package of checks."""

from __future__ import annotations

import importlib
import pkgutil
from types import ModuleType

import pytest

from node.local_cluster import LocalCluster
from quorumq import Client, connect
from tests.compatibility import (
    upgrade_checks,
    upgrade_checks_22,
    upgrade_checks_24,
    upgrade_checks_26,
    upgrade_checks_27,
    upgrade_checks_28,
    upgrade_checks_29,
    upgrade_checks_30,
)
from tests.compatibility.releases import LATEST, Releases
from tests.compatibility.upgrading import SETTINGS, outdated, upgrade, upgrade_all
from tests.integration.watching import until_none

LISTENERS = dict.fromkeys(("http", "sqs", "kafka", "amqp", "redis", "activemq"), True)


def checks_of(package: ModuleType, cluster: LocalCluster, client: Client) -> list:
    modules = pkgutil.iter_modules(package.__path__)
    names = (f"{package.__name__}.{module.name}" for module in modules)
    return [importlib.import_module(name).check(cluster, client) for name in names]


async def finish(checks: list) -> None:
    for check in checks:
        assert await anext(check, "ended") == "ended", f"{check} yields too often"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("commit", "has_mqtt", "package"),
    [
        pytest.param("df9194ee", False, upgrade_checks, id="df9194ee"),
        pytest.param("5d78f39d", True, upgrade_checks_22, id="5d78f39d"),
        pytest.param("2d91155b", True, upgrade_checks_24, id="2d91155b"),
        pytest.param("caa75d83", True, upgrade_checks_26, id="caa75d83"),
        pytest.param("48456098", True, upgrade_checks_27, id="48456098"),
        pytest.param("ef639244", True, upgrade_checks_28, id="ef639244"),
        pytest.param("11b16a28", True, upgrade_checks_29, id="11b16a28"),
    ],
)
async def test_data_and_behaviour_survive_an_upgrade_of_all_nodes_at_once(
    release: Releases, commit: str, has_mqtt: bool, package: ModuleType
) -> None:
    old = release(commit).environment
    async with (
        LocalCluster(environment=old, settings=SETTINGS, mqtt=has_mqtt, **LISTENERS) as cluster,
        await connect(cluster.servers) as client,
    ):
        checks = checks_of(package, cluster, client)
        for check in checks:
            await anext(check)
        await upgrade_all(cluster, client)
        await finish(checks)


async def test_data_and_behaviour_survive_a_rolling_upgrade(release: Releases) -> None:
    old = release(LATEST).environment
    async with (
        LocalCluster(environment=old, settings=SETTINGS, mqtt=True, **LISTENERS) as cluster,
        await connect(cluster.servers) as client,
    ):
        await client.admin.create_topic("load")  # `upgrade` waits for its replicas.
        checks = checks_of(upgrade_checks_30, cluster, client)
        for check in checks:
            await anext(check)
        await upgrade(cluster, client, 1)
        for check in checks:
            await anext(check)
        for node_id in (2, 3):
            await upgrade(cluster, client, node_id)
        await until_none(lambda: outdated(cluster, client))
        await finish(checks)
