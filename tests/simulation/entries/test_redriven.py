"""Checks that the commands which count entries agree with XRANGE after a redrive."""

import pytest

from cluster import features
from node.base.rpc.errors import RequestRefused
from node.log.read import redriven
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.entries.harness import Caller
from tests.simulation.old_state import upgrade


async def create(scene, placement="shared"):
    await scene.client.admin.create_topic("s", placement=placement)
    await scene.client.admin.create_topic("dead")
    await scene.client.admin.create_subscription(
        "s", "queue", kind="queue", start="earliest", dead_letter_topic="dead"
    )
    return Caller(scene.cluster)


async def redrive(scene):
    operation = await scene.client.admin.redrive("dead")
    async for _ in scene.client.admin.watch_operation(operation.operation_id):
        pass


async def add_and_redrive(scene, redis):
    """Adds an entry, which is followed by its copy for the queue. Returns the entry's id."""
    entry_id = await redis("XADD s * value v")
    await drain(scene.client, "s", "dead_letter")
    await redrive(scene)
    assert await drain(scene.client, "s") == [b"v"]
    return entry_id


async def length(redis, key):
    count = len(await redis.ids(key))
    assert await redis(f"XLEN {key}") == count
    assert (await redis(f"XINFO STREAM {key}"))[b"length"] == count
    return count


@pytest.mark.longer
@with_backups
async def test_the_length_omits_redriven_letters_and_their_copies(scene):
    redis = await create(scene)
    kept = await redis("XADD dead * value other")  # It keeps the letters from being trimmed.
    for count in (1, 2, 3):
        await add_and_redrive(scene, redis)
        assert await length(redis, "s") == count
        assert await length(redis, "dead") == 1
    assert await redis("XTRIM dead MAXLEN 1") == 0
    assert await redis.ids("dead") == [kept]


@pytest.mark.longer
@pytest.mark.parametrize("policy", ["KEEPREF", "DELREF", "ACKED"])
@with_backups
async def test_maxlen_counts_only_entries(scene, *, policy):
    redis = await create(scene)
    ids = [await add_and_redrive(scene, redis) for _ in range(4)]
    assert await redis(f"XTRIM s MAXLEN 4 {policy}") == 0
    assert await redis(f"XTRIM s MAXLEN 2 {policy}") == 2
    assert await redis.ids("s") == ids[2:]
    ids.append(await redis(f"XADD s {policy} MAXLEN 2 * value v"))
    assert await redis.ids("s") == ids[3:]
    await drain(scene.client, "s")
    assert await redis(f"XTRIM s MAXLEN 0 {policy}") == 2
    assert await length(redis, "s") == 0


@pytest.mark.longer
@with_backups
async def test_a_redriven_letter_cannot_be_deleted(scene):
    redis = await create(scene)
    await redis("XADD dead * value other")
    await redis("XADD s * value v")
    await drain(scene.client, "s", "dead_letter")
    _, letter = await redis.ids("dead")
    await redrive(scene)
    assert await redis("XDEL dead", letter) == 0
    assert await length(redis, "dead") == 1


@pytest.mark.longer
@with_backups
async def test_an_unfinished_scan_neither_miscounts_nor_trims_too_much(scene, *, monkeypatch):
    redis = await create(scene)
    ids = [await add_and_redrive(scene, redis) for _ in range(3)]
    with monkeypatch.context() as patch:
        patch.setattr(redriven, "_SCAN_TIMEOUT_S", 0)
        ids.append(await redis("XADD s MAXLEN 4 * value v"))
        assert await redis("XREAD STREAMS s $") is None
        with pytest.raises(RequestRefused):
            await redis("XLEN s")
    assert await redis.ids("s") == ids
    assert await length(redis, "s") == 4


@pytest.mark.exhaustive
@pytest.mark.parametrize("placement", ["shared", "dedicated"])
@with_backups(old_version=features.COUNTED_ENTRIES - 1)
async def test_the_trims_of_an_earlier_version_keep_their_meaning(scene, *, placement):
    redis = await create(scene, placement)
    ids = [await add_and_redrive(scene, redis) for _ in range(3)]
    assert await length(redis, "s") == 3
    assert await redis("XTRIM s MAXLEN 4") == 2  # It counts the redriven records.
    await upgrade(scene.cluster)
    redis = Caller(scene.cluster)
    assert await redis("XTRIM s MAXLEN 2") == 0
    assert await redis.ids("s") == ids[1:]
