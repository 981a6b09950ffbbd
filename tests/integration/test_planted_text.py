"""Searches every file of an encrypted cluster, and of its backup, for what users have stored."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from node.base.encryption.keys import Key
from node.local_cluster import LocalCluster
from node.store.storage.folder import SPILL
from quorumq import connect
from tests.integration import backups
from tests.integration.command import quorumq
from tests.integration.planted_text import Planter, found_in, table_keys
from tests.integration.watching import nodes, until_none

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(300)]

PROTOCOLS = dict.fromkeys(("sqs", "kafka", "amqp", "redis", "activemq"), True)


def found_in_nodes(cluster, texts):
    """Omits only what the nodes write to standard error."""
    found = found_in(cluster.base_dir, texts, omitted={n.log_path for n in cluster.nodes.values()})
    return {text: str(path) for text, path in found.items()}


@asynccontextmanager
async def spilling(planter, node):
    connection = await asyncio.to_thread(planter.overfill_a_queue, node)
    try:
        await until_none(
            lambda: asyncio.to_thread(lambda: not any((node.data_dir / SPILL).glob("*")))
        )
        yield
    finally:
        await asyncio.to_thread(connection.close)


async def encrypt_in_turn(cluster, tmp_path):
    for node in cluster.nodes.values():
        await cluster.stop_node(node.node_id)
        (key_file := tmp_path / f"{node.node_id}.key").write_text(Key.generate().text)
        node.settings["encryption_key_file"] = key_file
        node.settings["audit_file"].unlink()  # As the manual says, its lines are not converted.
        await cluster.restart(node.node_id)


async def test_no_file_of_a_converted_cluster_or_its_backup_has_planted_text(tmp_path):
    # Frequent checkpoints put the catalog's pages on disk.
    settings = {"checkpoint_entries_max": 10, "disk_ballast_bytes": 0}
    (remote := tmp_path / "cluster/remote").mkdir(parents=True)
    settings["remote_store"] = remote
    cluster = LocalCluster(base_dir=remote.parent, settings=settings, **PROTOCOLS)
    for node in cluster.nodes.values():
        node.settings["audit_file"] = cluster.base_dir / f"audit-{node.node_id}"
    async with cluster, connect(cluster.servers) as client:
        clear, sealed = Planter(cluster, client, 1), Planter(cluster, client, 2)
        await clear.plant()
        assert (await quorumq(cluster, "backup", "create", str(tmp_path / "clear"))).code == 0
        unfound = clear.texts - found_in(tmp_path / "clear", clear.texts).keys()
        assert unfound == {clear.text("transaction").encode()}  # Backups omit these ids.
        async with spilling(clear, cluster.nodes[1]):
            assert clear.texts - found_in_nodes(cluster, clear.texts).keys() == set()
        await cluster.stop_node(1)
        await cluster.restart(1)  # Opening moves the write-ahead log into a table.
        keys = b"\0".join(table_keys(cluster.nodes[1].data_dir))
        assert clear.text("sharedtopic").encode() in keys

        await encrypt_in_turn(cluster, tmp_path)
        await sealed.plant()

        async def incomplete():
            return [n for n, one in (await nodes(client)).items() if not one.encryption.is_complete]

        await until_none(incomplete, within_s=120)
        texts = clear.texts | sealed.texts
        async with spilling(sealed, cluster.nodes[1]):
            assert found_in_nodes(cluster, texts) == {}

        store = str(tmp_path / "sealed"), f"--encryption-key-command=echo {Key.generate().text}"
        first = await quorumq(cluster, "-o", "json", "backup", "create", *store)
        second = await quorumq(cluster, "-o", "json", "backup", "create", *store)
        assert second.json["written_bytes"] < first.json["written_bytes"] - 4 * 8_000
        assert found_in(tmp_path / "sealed", texts) == {}
        shared = f"{clear.text('namespace')}/{clear.text('sharedtopic')}"
        restore = "backup", "restore", *store, f"--topic={shared}", "--as=copy"
        assert (await quorumq(cluster, *restore)).code == 0
        assert await backups.contents(client, "copy") == await backups.contents(client, shared)
        assert clear.text("value").encode() in await backups.values(client, "copy")

        await cluster.stop_node(1)
        await cluster.restart(1)
        cluster.kill(2)
    assert sum(path.stat().st_size for path in remote.rglob("*")) > 2 * 400_000
    assert found_in_nodes(cluster, texts) == {}
