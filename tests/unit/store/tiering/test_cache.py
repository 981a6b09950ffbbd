"""Tests how the cache fetches pieces, how much it keeps, and how it reports failures."""

import asyncio
from random import Random

import pytest

from node.store.tiering.cache import RemoteCache
from node.store.tiering.errors import NotCached, RemoteDamaged, RemoteUnavailable
from node.store.tiering.segment import PieceRef
from tests.simulation.remote_store import StoreFaults
from tests.unit.store.tiering.replicas import fetched, play


async def offloaded(replica, batches=40, **options):
    replica.append(batches, **options)
    expected = await replica.bodies()
    replica.offload()
    return expected


def miss_of(read):
    with pytest.raises(NotCached) as raised:
        read()
    return raised.value


def test_waiters_share_one_request_that_survives_their_cancellation():
    async def scenario(replica):
        await offloaded(replica)
        misses = [miss_of(lambda: replica.store.find(0)) for _ in range(3)]
        first = replica.tasks.start(misses[0].fetch(), name="first")
        await asyncio.sleep(0)
        first.cancel()
        misses[1].start()
        await misses[2].fetch()
        assert replica.store.find(0).base_offset == 0
        assert replica.remote.requests["get"] == 1

    play(scenario)


@pytest.mark.longer
def test_only_a_sequential_reader_reads_ahead():
    async def scenario(replica):
        expected = await offloaded(replica, 400, size=5_000)
        replica.remote.faults = StoreFaults(delay_s=(0.5, 0.5))
        for offset in range(0, 700, 100):
            await fetched(lambda: replica.store.read(offset, bytes_max=1))  # noqa: B023
        assert replica.remote.read_bytes < 7 * 30_000
        replica.start()
        began = asyncio.get_running_loop().time()
        assert await replica.bodies() == expected
        assert asyncio.get_running_loop().time() - began < 20  # There are 100 blocks.

    play(scenario, block_bytes=20_000, segment_bytes=200_000)


@pytest.mark.longer
def test_many_readers_finish_within_the_size_limit():
    async def scenario(replica):
        expected = await offloaded(replica, 200, size=5_000)
        cache, sizes = replica.cache, []
        cache.on_fetch = lambda *_: sizes.append(cache.cached_bytes)
        readers = [replica.tasks.start(replica.bodies(20 * n), name="reader") for n in range(15)]
        for number, reader in enumerate(readers):
            assert list((await reader).items()) == list(expected.items())[10 * number :]
        assert 50_000 < max(sizes) <= 100_000 + 25_000

    play(scenario, block_bytes=20_000, segment_bytes=200_000, cache_bytes=100_000)


def test_a_piece_stays_readable_while_it_is_referenced():
    async def scenario(replica):
        await offloaded(replica)
        pin = await miss_of(lambda: replica.store.find(0)).fetch()
        replica.cache.clear()
        assert replica.store.find(0) is not None
        del pin
        replica.cache.clear()
        miss_of(lambda: replica.store.find(0))

    play(scenario)


def test_any_change_of_an_object_is_detected_and_none_is_cached():
    async def scenario(replica):
        expected = await offloaded(replica)
        objects, random = replica.remote.objects, Random(1)
        (name, intact), (_, other) = list(objects.items())[:2]
        segment = next(replica.store.remote_segments())
        size, last = segment.blocks[0].commands_bytes, segment.next_offset - 1
        assert not any(body[:16] in intact for body in expected.values())
        flips = [random.randrange(len(intact)) for _ in range(10)]
        changed = [intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :] for at in flips]
        swapped = intact[size : 2 * size] + intact[:size] + intact[2 * size :]
        for data in (*changed, swapped, other, intact[:-1], b"", None):
            await asyncio.sleep(1)  # The read-ahead of the previous round ends.
            objects[name] = data
            replica.cache.clear()
            with pytest.raises(
                NotCached, match=f"{name}, which holds offsets 0 to {last},"
            ) as raised:
                await replica.bodies()
            assert isinstance(raised.value.failure, RemoteDamaged)
            del raised
        objects[name] = intact
        assert await replica.bodies() == expected

    play(scenario)


def test_a_store_that_is_down_or_not_configured_is_unavailable():
    async def scenario(replica):
        await offloaded(replica)
        replica.remote.is_down = True
        ref = PieceRef(next(replica.store.remote_segments()), 0, is_rows=True)
        lacking = RemoteCache(None, replica.tasks, bytes_max=1_000)
        for cache, text in ((replica.cache, "store failed"), (lacking, "no remote_store")):
            with pytest.raises(NotCached, match=text) as raised:
                await fetched(lambda: cache.get(ref))  # noqa: B023
            assert isinstance(raised.value.failure, RemoteUnavailable)
        assert len(await replica.bodies(replica.machine.local_offset)) == 1

    play(scenario)
