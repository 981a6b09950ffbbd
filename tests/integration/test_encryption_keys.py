"""A real node turns encryption on, rotates its key, refuses wrong ones and salvages its data."""

import os
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from node.base import startup
from node.base.encryption.key_file import create_key_file, rotate_key_file
from node.base.encryption.keys import Key
from node.local_cluster import LocalCluster
from quorumq import connect
from tests.integration.command import quorumq
from tests.integration.load import WITHIN_S
from tests.integration.test_salvage import SMALL, records_of, salvage, until_healthy
from tests.integration.watching import until_none
from tests.tiers import tiered

SECRET = "planted-secret"


async def until_encrypted(client, key):
    async def lacking():
        (node,) = (await client.admin.get_cluster()).nodes
        return not (node.encryption.is_complete and node.encryption.key_ids == [key.id]) and node

    await until_none(lacking)


def files_with_secret(directory):
    """A running node may delete files meanwhile."""
    found = []
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError):
                if path.is_file() and SECRET.encode() in path.read_bytes():
                    found.append(path)
    return found


async def check_refused(node, error, words):
    node.start()
    assert await node.wait_ended(timeout_s=WITHIN_S) == error.exit_code
    line = node.log_path.read_text().splitlines()[-1]
    assert line.startswith(f"error: {error.reason}: ")
    assert words in line
    assert not list(node.data_dir.rglob("set-aside-*"))


@pytest.mark.parametrize("workers", tiered([1, 2], quick=0, longer=1))
async def test_the_life_of_a_key(workers):
    random = Random(1)
    async with LocalCluster(1, settings=SMALL, workers=workers) as cluster:
        node = cluster.nodes[1]
        async with connect(cluster.servers) as client:
            await client.admin.create_topic(SECRET)
            for size in (10, 1_000, 100_000) * 15:
                await client.send(SECRET, SECRET.encode() + random.randbytes(size))
            records = await records_of(client, SECRET)
        cluster.kill(1)
        assert files_with_secret(node.data_dir)

        old = create_key_file(cluster.key_file)
        node.settings["encryption_key_file"] = cluster.key_file
        await cluster.restart(1)
        async with connect(cluster.servers) as client:
            await until_encrypted(client, old)
            assert not files_with_secret(node.data_dir)
            await until_encrypted(client, new := rotate_key_file(cluster.key_file))
        shown = await quorumq(cluster, "-o", "json", "cluster", "encryption")
        assert (shown.code, shown.json[0]["key_ids"]) == (0, [new.id])
        cluster.kill(1)

        cluster.key_file.write_text(Key.generate().text)
        await check_refused(node, startup.WrongKey, new.id)
        del node.settings["encryption_key_file"]
        await check_refused(node, startup.WrongKey, "no key is configured")
        node.settings["encryption_key_command"] = "echo sealed >&2; false"
        await check_refused(node, startup.KeyCommandFailed, "sealed")

        cluster.key_file.write_text(new.text)
        node.settings["encryption_key_command"] = f"cat {cluster.key_file}"
        assert (await salvage(node.data_dir)).code == startup.WrongKey.exit_code
        checked = await salvage(node.data_dir, "--encryption-key-file", cluster.key_file)
        assert {one["status"] for one in checked.json} == {"intact"}
        for manifest in node.data_dir.glob("engine/MANIFEST-*"):
            manifest.unlink()
        await cluster.restart(1)  # The node sets its data aside, and salvages it.
        async with connect(cluster.servers) as client:
            await until_healthy(client)
            assert await records_of(client, SECRET) == records
            await until_encrypted(client, new)
        assert list(node.data_dir.glob("set-aside-*"))
        assert not files_with_secret(node.data_dir)
