"""Tests the commands for consumer groups on a simulated cluster. Replies are those of Redis 8.8."""

import asyncio

import pytest

from node.api.redis_streams import groups as stream_groups
from node.delivery.redis_groups import operations, proposer, window
from node.log.redis_streams import batch, pages
from tests.simulation.api.secured import TOPIC, refused, root, secured
from tests.simulation.backup.harness import with_backups
from tests.simulation.entries.harness import leading
from tests.simulation.pending.harness import Member

NO_GROUP = "NOGROUP No such key 's' or consumer group 'x'"


def entry(number):
    return [b"%d-0" % number, [b"value", b"%d" % number]]


def groups(consumers, pending, last_id, read, lag):
    names = b"name", b"consumers", b"pending", b"last-delivered-id", b"entries-read", b"lag"
    return [dict(zip(names, (b"g", consumers, pending, last_id, read, lag), strict=True))]


SCRIPT = [
    ("XGROUP CREATE s g 1", b"OK"),
    ("XGROUP CREATE s g 0", "BUSYGROUP Consumer Group name already exists"),
    ("XINFO GROUPS s", groups(0, 0, b"1-0", None, 6)),
    ("XPENDING s g", [0, None, None, None]),
    ("XREADGROUP GROUP g a COUNT 3 STREAMS s >", {b"s": [entry(2), entry(3), entry(4)]}),
    ("XINFO GROUPS s", groups(1, 3, b"4-0", None, None)),
    ("XREADGROUP GROUP x a STREAMS s bad", f"{NO_GROUP} in XREADGROUP with GROUP option"),
    ("XCLAIM s x a bad 1", NO_GROUP),
    ("XACK s x bad", 0),
    (f"XACK s g 2-0 {2**64}-0", "ERR Invalid stream ID specified as stream command argument"),
    ("XACK s g 2-0 2-0 5-0", 1),
    ("XDEL s 3", 1),
    ("XREADGROUP GROUP g a STREAMS s 0", {b"s": [[b"3-0", None], entry(4)]}),
    ("XCLAIM s g b 60000 4", []),
    ("XCLAIM s g b 0 4 1 FORCE JUSTID", [b"4-0", b"1-0"]),
    ("XPENDING s g", [3, b"1-0", b"4-0", [[b"a", b"1"], [b"b", b"2"]]]),
    ("XNACK s g FATAL IDS 1 4", 1),
    ("XPENDING s g IDLE 60000 (1 + 9", [[b"4-0", b"", -1, 2**63 - 1]]),
    ("XAUTOCLAIM s g c 60000 0 COUNT 1", [b"4-0", [], [b"3-0"]]),
    ("XAUTOCLAIM s g c 60000 4", [b"0-0", [entry(4)], []]),
    ("XGROUP SETID s g 3 ENTRIESREAD 3", b"OK"),
    ("XREADGROUP GROUP g a COUNT 2 STREAMS s >", {b"s": [entry(4), entry(5)]}),
    ("XACKDEL s g ACKED IDS 3 5 6 5", [1, -1, -1]),
    ("XREADGROUP GROUP g a NOACK STREAMS s >", {b"s": [entry(6), entry(7)]}),
    ("XTRIM s MAXLEN 0", 5),
    ("XINFO GROUPS s", groups(3, 2, b"7-0", 7, 0)),
    ("XGROUP DELCONSUMER s g a", 1),
    ("XDELEX s DELREF IDS 1 1", [-1]),
    ("XPENDING s g - + 9", []),
    ("XGROUP SETID s g 8", b"OK"),
    ("XADD s 8 value 8", b"8-0"),
    ("XADD s 9 value 9", b"9-0"),
    ("XREADGROUP GROUP g a STREAMS s >", {b"s": [entry(9)]}),
    ("XGROUP DESTROY s g", 1),
    ("XGROUP DESTROY s g", 0),
]


@pytest.mark.longer
@with_backups
async def test_replies_are_those_of_redis(scene):
    redis = Member(scene.cluster)
    await redis.fill(7)
    assert [(line, await redis(line)) for line, _ in SCRIPT] == SCRIPT
    creators = [redis("XGROUP CREATE new celery@host $ MKSTREAM") for _ in range(3)]
    assert (await asyncio.gather(*creators)).count(b"OK") == 1
    (group,) = (await redis("XINFO STREAM new FULL"))[b"groups"]
    assert (group[b"name"], group[b"lag"], group[b"consumers"]) == (b"celery@host", 0, [])
    assert await redis("XGROUP CREATE new", b"\xff", b"0") == b"OK"
    assert (await redis("XINFO GROUPS new"))[1][b"name"] == b"\xff"


async def group_of_one(scene):
    redis = Member(scene.cluster)
    await redis("XGROUP CREATE s g $ MKSTREAM")
    return redis


@with_backups
async def test_one_claimer_wins_and_a_blocked_one_waits_for_the_idle_time(scene):
    redis, now = await group_of_one(scene), asyncio.get_running_loop().time
    await redis.fill(1)
    await redis.read("a")
    await asyncio.sleep(1)
    claims = await asyncio.gather(*(redis(f"XCLAIM s g c{n} 900 1") for n in range(5)))
    assert sorted(claims) == [[], [], [], [], [entry(1)]]
    began = now()
    reply = await redis("XREADGROUP GROUP g b BLOCK 0 CLAIM 4000 STREAMS s >")
    (claimed,) = reply[b"s"]
    assert (claimed[:2], int(claimed[2]) >= 4_000, int(claimed[3])) == (entry(1), True, 2)
    assert now() - began < 4.2


@pytest.mark.longer
@with_backups
async def test_blocked_and_polling_readers_write_nothing_and_one_that_left_takes_nothing(scene):
    redis = await group_of_one(scene)
    await redis("XGROUP CREATE t g $ MKSTREAM")
    gone = asyncio.ensure_future(redis.read("gone", "BLOCK 0"))
    both = asyncio.ensure_future(redis("XREADGROUP GROUP g a BLOCK 0 STREAMS t s > >"))
    await redis.read("poller")
    await asyncio.sleep(0.5)
    group = leading(scene.cluster, "s")[1].group
    last_index = group.last_index
    for _ in range(10):
        assert await redis.read("poller", "BLOCK 500") == []
    assert group.last_index == last_index
    assert (await redis("XINFO CONSUMERS s g"))[2][b"idle"] < 1_000
    gone.cancel()
    await redis.fill(1)
    assert await both == {b"s": [entry(1)]}
    waiting = asyncio.ensure_future(redis("XREADGROUP GROUP g a BLOCK 0 STREAMS s >"))
    await asyncio.sleep(0.1)
    await redis("XGROUP DESTROY s g")
    assert (await waiting).startswith("NOGROUP")


@pytest.mark.longer
def test_large_entries_arrive_in_several_pages(monkeypatch):
    monkeypatch.setattr(pages, "_PAGE_BYTES", 5)

    async def scenario(scene):
        redis = await group_of_one(scene)
        await redis.fill(9)
        assert await redis.read("a") == list(range(1, 10))
        await redis("XDEL s 5")
        history = (await redis("XREADGROUP GROUP g a STREAMS s 3"))[b"s"]
        assert history == [entry(4), [b"5-0", None], *map(entry, range(6, 10))]
        monkeypatch.setattr(stream_groups, "REPLY_BYTES_MAX", 1)
        await redis("XGROUP CREATE t g $ MKSTREAM")
        await redis.pipeline(["XADD s 10 value 10", "XADD t 1 value 1"])
        for key, number in ((b"s", 10), (b"t", 1)):
            assert await redis("XREADGROUP GROUP g a STREAMS s t > >") == {key: [entry(number)]}

    with_backups.run(scenario)


def test_a_long_list_of_ids_takes_several_steps(monkeypatch):
    monkeypatch.setattr(proposer, "STEP_ENTRIES_MAX", 2)
    monkeypatch.setattr(batch, "DELETED_AT_ONCE_MAX", 2)

    async def scenario(scene):
        redis = await group_of_one(scene)
        await redis.fill(6)
        await redis.read("a")
        assert await redis("XCLAIM s g b 0 5 9 1 2 3") == list(map(entry, (5, 1, 2, 3)))
        assert await redis("XACK s g 1 2 3 3 9") == 3
        assert await redis("XACKDEL s g IDS 3 4 1 5") == [1, -1, 1]
        assert await redis.pending() == {6: ("a", 1)}

    with_backups.run(scenario)


def test_a_large_count_takes_several_steps(monkeypatch):
    monkeypatch.setattr(proposer, "STEP_ENTRIES_MAX", 4)
    for module in (window, operations):
        monkeypatch.setattr(module, "WINDOW_BATCHES", 2)

    async def scenario(scene):
        redis = await group_of_one(scene)
        for number in range(1, 21):
            await redis.fill(1, number)
        assert await redis.read("a", "COUNT 9") == list(range(1, 10))
        assert await redis.read("a", "COUNT 7", "1") == list(range(2, 9))
        claimed = await redis("XAUTOCLAIM s g b 0 0 COUNT 5")
        assert claimed == [b"6-0", list(map(entry, range(1, 6))), []]
        claimed = await redis("XAUTOCLAIM s g b 0 5 JUSTID")
        assert claimed == [b"0-0", [b"%d-0" % n for n in range(5, 10)], []]
        await redis("XACK s g 1 2 3 4 5 6 7")
        assert await redis.read("c", "CLAIM 0") == list(range(8, 21))
        assert await redis.read("d", "CLAIM 0") == [8, 9, 10, 11]

    with_backups.run(scenario)


@with_backups
async def test_commands_that_race_with_the_groups_deletion_find_no_group(scene):
    redis = await group_of_one(scene)

    async def claim_until_refused():
        while (reply := await redis("XCLAIM s g a 0 1")) == []:
            pass
        return reply

    *replies, _ = await asyncio.gather(
        claim_until_refused(), claim_until_refused(), redis("XGROUP DESTROY s g")
    )
    assert replies == [NO_GROUP.replace("'x'", "'g'")] * 2


@pytest.mark.longer
@with_backups
async def test_reading_keeps_a_subscription_from_expiring(scene):
    admin, redis = scene.client.admin, Member(scene.cluster)
    await admin.create_topic("s")
    await admin.create_subscription("s", "g", kind="queue", idle_expiry_ms=5_000)
    for _ in range(15):
        await asyncio.sleep(2)
        assert await redis.read("a") == []
    await asyncio.sleep(30)
    assert await redis("XINFO GROUPS s") == []


@pytest.mark.longer
@secured
async def test_a_consumer_needs_its_right_and_loses_a_blocked_read_with_it(world):
    admin, worker = Member(world.cluster, 1), Member(world.cluster, 2)
    admin.new_context = root
    worker.new_context = await world.user("worker", f"consume {TOPIC} g")
    for name in "gh":
        assert await admin(f"XGROUP CREATE {TOPIC} {name} 0") == b"OK"
    assert (await worker(f"XGROUP CREATE {TOPIC} g 0")).startswith("BUSYGROUP")
    assert [one[b"name"] for one in await worker(f"XINFO GROUPS {TOPIC}")] == [b"g"]
    for line in (
        f"XREADGROUP GROUP h a STREAMS {TOPIC} >",
        f"XPENDING {TOPIC} h",
        f"XACK {TOPIC} h 1",
        f"XACKDEL {TOPIC} g IDS 1 1",
        f"XGROUP SETID {TOPIC} g 0",
        f"XGROUP DESTROY {TOPIC} g",
    ):
        with refused("PERMISSION_DENIED"):
            await worker(line)
    blocked = asyncio.ensure_future(worker(f"XREADGROUP GROUP g a BLOCK 0 STREAMS {TOPIC} >"))
    await asyncio.sleep(1)
    await world.revoke("worker", f"consume {TOPIC} g")
    with refused("PERMISSION_DENIED"):
        await blocked


@with_backups(nodes=1)
async def test_delref_removes_only_the_deleted_entries_from_the_pending_list(scene):
    redis = await group_of_one(scene)
    await redis.fill(4)
    await redis.read("a")
    assert await redis("XDELEX s DELREF IDS 1 3") == [1]
    assert await redis("XTRIM s MINID 2 DELREF") == 1
    assert [one[0] for one in await redis("XPENDING s g - + 10")] == [b"2-0", b"4-0"]
    assert await redis("XRANGE s - +") == [entry(2), entry(4)]
