"""A record that has been removed leaves a node through no backup, mirror or upload."""

import asyncio

import pytest

from node.cli.backup import small_topics
from node.store.replica.fetching import Fetcher
from node.v1 import backup_pb2 as pb
from quorumq.v1 import mirrors_pb2
from tests.integration.backups import produce, values
from tests.simulation.backup.harness import drain, once, with_backups
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.redis.harness import RedisCluster
from tests.simulation.tiering.history import leader_of, offload

VALUES = [b"customer %02d" % number for number in range(12)]
ERASED = [VALUES[0], VALUES[7]]  # The first becomes a trim, and the other a gap.
KEPT = [value for value in VALUES if value not in ERASED]

with_streams = with_backups(kind=RedisCluster)


async def fill(client, placement="dedicated"):
    """Stores one batch, and a later one without which the first could not be offloaded."""
    await client.routing.declare_queue("t", placement=placement)
    await produce(client, "t", VALUES[:-1])
    await produce(client, "t", VALUES[-1:])


async def erase(cluster):
    redis = cluster.connect()
    ids = [entry_id for entry_id, _ in await redis.call("XRANGE", "t", "-", "+")]
    assert await redis.call("XDEL", "t", *(ids[VALUES.index(value)] for value in ERASED)) == 2


def is_read(request):
    return isinstance(request, pb.ExportRecordsRequest)


def found_in(files):
    content = b"".join(files)
    return [value for value in VALUES if value in content]


def found_in_backup(scene):
    return found_in(map(scene.store.get, scene.backup.files()))


@pytest.mark.parametrize("placement", ["dedicated", "shared", "packed"])
def test_a_backup_lacks_what_was_erased_although_an_earlier_one_has_it(monkeypatch, placement):
    if placement == "packed":
        monkeypatch.setattr(small_topics, "LISTED_MAX", 0)

    async def scenario(scene):
        await fill(scene.client, placement.replace("packed", "shared"))
        await scene.create()
        assert found_in_backup(scene) == VALUES
        await erase(scene.cluster)
        await scene.create()
        assert found_in_backup(scene) == KEPT
        async with scene.restored() as client:
            assert await values(client, "t") == KEPT
            assert await drain(client, "t") == KEPT

    with_streams.run(scenario)


@with_backups
async def test_a_backup_reuses_no_file_with_purged_records(scene):
    await fill(scene.client)
    await scene.create()
    await scene.client.admin.delete_records("t", {0: 3})
    await scene.create()
    assert found_in_backup(scene) == VALUES[3:]
    async with scene.restored() as client:
        assert await values(client, "t") == VALUES[3:]
        assert await drain(client, "t") == VALUES[3:]


@with_streams
async def test_a_backup_keeps_the_records_that_its_state_has(scene):
    await fill(scene.client)
    await scene.create(once(is_read, lambda: erase(scene.cluster)))
    async with scene.restored() as client:
        assert await values(client, "t") == VALUES


@with_streams
async def test_a_stream_with_gaps_is_read_only_once_although_it_is_captured_again(scene):
    async def write_and_count(request):
        await write(request)
        if is_read(request):
            offsets.append(request.first_offset)

    write = once(is_read, lambda: scene.client.send("t", b"later"))
    offsets = []
    await fill(scene.client)
    await erase(scene.cluster)
    await scene.create(write_and_count)
    assert offsets == [1, len(VALUES)]


@with_streams(remote_store=True)
async def test_an_upload_lacks_what_was_erased(scene):
    await fill(scene.client)
    await erase(scene.cluster)
    await offload(scene.cluster)
    store = leader_of(scene.cluster).store
    row = await Fetcher().read(store.find, 1)
    assert found_in([await Fetcher().read(store.batch, row)]) == KEPT[:-1]
    assert await values(scene.client, "t") == KEPT


@pytest.mark.longer
@pytest.mark.parametrize("placement", ["dedicated", "shared"])
@pytest.mark.parametrize("mirror", ["new", "paused"])
@two_sites(nodes=1)
async def test_a_mirror_does_not_receive_what_was_erased(source, standby, *, placement, mirror):
    await source.client.routing.declare_queue("t", placement=placement)
    if mirror == "paused":
        await standby.mirror()
        await standby.caught_up()
        await standby.alter(paused=True)
        await standby.until(lambda one: one.state == mirrors_pb2.MIRROR_STATE_PAUSED)
    await fill(source.client, placement)
    await erase(source.cluster)
    await asyncio.sleep(11)
    await (standby.alter(paused=False) if mirror == "paused" else standby.mirror())
    await standby.caught_up()
    engine = standby.cluster.brokers()[0].engine
    assert found_in(bytes(value) for _, value in engine.scan(b"", b"\xff")) == KEPT
    await standby.promote()
    assert await standby.drain("t") == KEPT
