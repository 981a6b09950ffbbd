"""The encrypted folders of 5d78f39d have MQTT filters in their keys, and lose them."""

from __future__ import annotations

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from node.base.encryption.key_source import KeySource
from node.local_cluster import LocalCluster
from node.local_node import LocalNode
from node.store.salvage.directory import salvage_into
from node.store.storage.folder import read_identity
from quorumq import connect
from tests.compatibility.releases import Releases
from tests.compatibility.stored_data import FREQUENT_CHECKPOINTS, SETTINGS
from tests.compatibility.upgrade_checks.mqtt_sessions import connected
from tests.integration.planted_text import found_in
from tests.integration.watching import nodes, until_none

_PATIENCE_S = 60.0
_SECRET = "secret-level"


def formats(node: LocalNode) -> set[int]:
    return {
        read_identity(one.parent).format_version for one in node.data_dir.rglob("identity.json")
    }


async def until_converted(node: LocalNode) -> None:
    async with connect(node.client_endpoint) as client:

        async def is_converting() -> bool:
            return not (await nodes(client))[node.node_id].encryption.is_complete

        await until_none(is_converting, within_s=_PATIENCE_S)


@pytest.mark.parametrize(
    ("workers", "is_salvaged"), [(1, False), pytest.param(2, True, marks=pytest.mark.exhaustive)]
)
async def test_filters_leave_the_files_and_still_match(
    release: Releases, tmp_path, workers: int, is_salvaged: bool
) -> None:
    old, settings = release("5d78f39d").environment, SETTINGS | FREQUENT_CHECKPOINTS
    async with LocalCluster(
        1, environment=old, settings=settings, mqtt=True, encrypted=True, workers=workers
    ) as cluster:
        node = cluster.nodes[1]
        async with connected(node, "device") as device:
            for number in range(30):
                device.socket.write(p.encode_filters(p.SUBSCRIBE, 1, [f"{_SECRET}/{number}/+"], 5))
                await device.expect(p.SUBACK, _PATIENCE_S)
        await cluster.stop_node(1)
        assert found_in(node.data_dir, {_SECRET.encode()})
        if is_salvaged:
            source = node.data_dir.rename(tmp_path / "source")
            keyring = KeySource(cluster.key_file).read()
            await asyncio.to_thread(salvage_into, source, node.data_dir, node_id=1, keyring=keyring)

        node.environment.clear()
        await cluster.start()
        await until_converted(node)
        await until_none(lambda: asyncio.to_thread(lambda: formats(node) - {6}))
        async with connected(node, "device") as device, connected(node, "sender") as sender:
            message = p.message(f"{_SECRET}/0/a", b"matched")
            sender.send(message)
            assert (await device.expect(p.PUBLISH, _PATIENCE_S)).payload == b"matched"
        await cluster.stop_node(1)
        assert found_in(node.data_dir, {_SECRET.encode()}) == {}


@pytest.mark.exhaustive
async def test_a_node_without_filters_can_return_until_a_majority_is_upgraded(
    release: Releases,
) -> None:
    old, settings = release("5d78f39d").environment, SETTINGS | FREQUENT_CHECKPOINTS
    async with LocalCluster(environment=old, settings=settings, encrypted=True) as cluster:
        first = cluster.nodes[1]
        identity = read_identity(first.data_dir)
        await cluster.stop()
        log_start = len(first.log_path.read_text())
        first.environment.clear()
        first.start()

        async def is_starting() -> bool:
            return "serves clients" not in first.log_path.read_text()[log_start:]

        await until_none(is_starting)
        first.kill()
        first.environment.update(old)
        await cluster.start()
        await until_converted(first)
        assert read_identity(first.data_dir) == identity

        for node in cluster.nodes.values():
            node.kill()
            node.environment.clear()
        await cluster.start()
        await until_none(lambda: asyncio.to_thread(lambda: formats(first) - {6}))
