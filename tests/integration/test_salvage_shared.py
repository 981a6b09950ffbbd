"""A single node that meets damage among its pages salvages them, and serves the other streams."""

import contextlib
from random import Random

import pytest
from redis.asyncio import Redis
from redis.exceptions import RedisError

from node.local_cluster import LocalCluster
from node.store.salvage.checksums import Damage
from node.store.salvage.tables import BLOB, Table
from node.store.storage import keys
from node.store.storage.engine import RocksEngine
from node.store.storage.folder import ENGINE, MARK
from quorumq import connect
from tests.integration.test_salvage import salvage, until_healthy
from tests.integration.watching import until_none

pytestmark = pytest.mark.longer
SETTINGS = {"checkpoint_entries_max": 4, "founding_wait_ms": 0, "disk_ballast_bytes": 0}
PAGE_NAME_AT = 13  # in a key


async def fill(cluster):
    random, values = Random(1), {f"s{n}": [] for n in range(6)}
    async with Redis.from_url(cluster.nodes[1].redis_url) as redis:
        for _ in range(15):
            for key, written in values.items():
                written.append(random.randbytes(5_000))
                await redis.xadd(key, {"f": written[-1]})
    await cluster.stop_node(1)
    return values


def open_engine(directory):
    return contextlib.closing(RocksEngine.open(directory / ENGINE, mark_path=directory / MARK))


async def read(cluster, names):
    async with Redis.from_url(cluster.nodes[1].redis_url) as redis:
        return {key: [fields[b"f"] for _, fields in await redis.xrange(key)] for key in names}


@pytest.mark.exhaustive
@pytest.mark.parametrize("page", [b"i", b"tdefault/s1"])
async def test_a_node_salvages_a_damaged_page_once(page):
    async with LocalCluster(1, settings=SETTINGS, redis=True) as cluster:
        values, directory = await fill(cluster), cluster.nodes[1].data_dir
        with open_engine(directory) as engine:
            pages = (
                key for key, _ in engine.scan(b"", b"\xff") if key[8:9] == keys.CHECKPOINT_PAGE
            )
            key = next(key for key in pages if key[PAGE_NAME_AT:].startswith(page))
            del pages
            engine.open_batch().put(key, b"damaged")
            await engine.sync()
        cluster.nodes[1].start()

        async def differs():
            with contextlib.suppress(RedisError, OSError):
                return await read(cluster, values) != values
            return True

        await until_none(differs)
        (aside,) = directory.glob("set-aside-*")
        assert "default/s" in (aside / "salvage.txt").read_text()


async def test_large_entries_outlive_the_rows_that_locate_them():
    async with LocalCluster(1, settings=SETTINGS, redis=True) as cluster:
        values, directory = await fill(cluster), cluster.nodes[1].data_dir
        with open_engine(directory):  # This writes the tables.
            pass
        tables = [Table(path, Damage()) for path in (directory / ENGINE).glob("*.sst")]
        located = [
            one.key
            for table in tables
            for one in table.versions()
            if one.kind == BLOB and one.key[8:9] == keys.ENTRY
        ]
        with open_engine(directory) as engine:
            for key in located[:5]:
                engine.open_batch().delete(key)
            await engine.sync()
        assert located
        target = directory.parent / "new"
        assert (await salvage(directory, "--into", target)).code == 0
        directory.rename(directory.parent / "old")
        target.rename(directory)
        await cluster.restart(1)
        async with connect(cluster.servers) as client:
            await until_healthy(client)
        assert await read(cluster, values) == values
