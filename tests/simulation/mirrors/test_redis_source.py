"""Mirrors the Redis port of one simulated cluster into another, through redis-py.

tests/redis/parity/test_mirror.py does so with a real Redis.
"""

import asyncio
from functools import partial

import pytest

from cluster import features
from node.protocols.sources.redis.driver import RedisSource
from node.store.metadata.mirrors import apply as apply_mirrors
from node.store.metadata.mirrors import topics
from node.store.metadata.topics import apply as apply_topics
from quorumq import methods
from quorumq.v1 import mirrors_pb2 as pb
from tests.redis.stream_states import assert_same_streams, stream_states
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.sockets import SocketLink
from tests.simulation.redis.harness import ErrorReply

SOURCE = "redis://node-1:6379"


@two_sites(nodes=1).extend
async def mirroring(source, standby):
    """First passes a function that sends commands, given as text, to the source."""
    with pytest.MonkeyPatch.context() as patch:
        SocketLink(source.cluster.nodes[1], patch)
        yield partial(send_to, source), source, standby


async def send_to(site, text):
    replies = await site.cluster.connect().pipeline(*(one.split() for one in text.split(";")))
    assert not any(isinstance(one, ErrorReply) for one in replies), replies
    return replies[-1]


async def settled(standby):
    await asyncio.sleep(1)
    return await standby.until(lambda one: not (one.lag_ms or one.is_copying or one.problems))


async def assert_same(source, standby):
    copies, originals = [await stream_states(s.cluster.connect().call) for s in (standby, source)]
    assert_same_streams(copies, originals)


def adding(key, first, last):
    return ";".join(f"XADD {key} {ms}-1 n {ms}" for ms in range(first, last + 1))


@pytest.mark.exhaustive
@mirroring(nodes=(1, 3))
async def test_entries_groups_and_pending_lists_survive_failures_and_the_promotion(
    send, source, standby
):
    await send(f"{adding('s', 1, 60)}; XGROUP CREATE s g 0; XGROUP CREATE s gone 0")
    await send("XREADGROUP GROUP g ann COUNT 30 STREAMS s >; XACK s g 1-1 8-1")
    await send("XTRIM s MINID 4; XDEL s 10-1 28-1 60-1; XGROUP CREATE empty g $ MKSTREAM")
    await standby.mirror(source=SOURCE)
    assert not (await settled(standby)).notices
    assert await send_to(standby, "XLEN s") == 54
    await send("XREADGROUP GROUP g bob COUNT 5 STREAMS s >; XDEL s 32-1 20-1; XTRIM s MINID 7")
    await send("XCLAIM s g cat 0 12-1 IDLE 90000 RETRYCOUNT 7; XNACK s g FAIL IDS 1 13-1")
    await send(f"XGROUP DESTROY s gone; {adding('new:é', 1, 3)}; EXPIRE new:é 900")
    nodes = standby.cluster.nodes.values()
    leader = next(one for one in nodes if one.broker.cluster.machine.is_leader)
    await leader.crash()
    await source.cluster.nodes[1].crash()
    await standby.until(lambda one: one.problems and one.lag_ms)
    source.cluster.nodes[1].start()
    leader.start()
    await settled(standby)
    await send("XGROUP DELCONSUMER s g bob; XSETID s 99-0; XGROUP CREATECONSUMER s g dan")
    await standby.promote()
    await assert_same(source, standby)
    for command in (
        "XAUTOCLAIM s g eve 0 0 COUNT 9",
        "XREADGROUP GROUP g ann STREAMS s 0",
        "XREADGROUP GROUP g ann STREAMS s >",
        "XACK s g 20-1 21-1; XADD s 99-* a b",
    ):
        assert await send_to(standby, command) == await send(command)


@pytest.mark.exhaustive
@mirroring
async def test_what_the_source_has_lost_is_reported(send, source, standby):
    await send(";".join(adding(key, 1, 3) for key in ("trimmed", "deleted", "anew", "same")))
    await standby.mirror(source=SOURCE)
    await settled(standby)
    await standby.alter(paused=True)
    await send(f"{adding('trimmed', 4, 9)}; XGROUP CREATE trimmed g 0")
    await send("XREADGROUP GROUP g ann COUNT 5 STREAMS trimmed >; XTRIM trimmed MAXLEN 2")
    await send(f"DEL deleted anew same; {adding('anew', 5, 50)}")
    await send(adding("same", 1, 3).replace(" n ", " other "))
    await standby.alter(paused=False)
    status = await settled(standby)
    assert (status.topics, status.set_aside_topics) == (3, 3)
    notices = {one.subject: one.message for one in status.notices}
    assert notices["trimmed"].startswith("4 entries were trimmed")
    assert all("replaced the stream" in notices[key] for key in ("anew", "same"))
    await standby.promote()
    await assert_same(source, standby)


@mirroring
async def test_a_new_mirror_is_copying_until_it_finds_that_nothing_matches(send, _source, standby):
    await send("XADD s 1 n 1")
    created = (await standby.mirror(source=SOURCE, pattern="typo")).mirror
    assert created.is_copying
    assert not created.notices
    (notice,) = (await settled(standby)).notices
    assert "nothing at the source matches" in notice.message
    assert list((await standby.promote()).promotion.notes) == [notice]


@pytest.mark.exhaustive
@mirroring
async def test_a_promotion_waits_until_the_source_stops_changing(send, source, standby):
    await send(f"{adding('s', 1, 20)}; XGROUP CREATE s g 0; XREADGROUP GROUP g a STREAMS s >")
    await standby.mirror(source=SOURCE)
    await standby.call(methods.PROMOTE_MIRROR, pb.PromoteMirrorRequest(name=NAME))
    for ms in range(1, 5):
        await asyncio.sleep(2)
        await send(f"XACK s g {ms}-1")
    status = await standby.status()
    assert status.state == pb.MIRROR_STATE_DRAINING
    assert "the source still changes" in status.problems[0].message
    await standby.promote()
    await assert_same(source, standby)


@pytest.mark.exhaustive
@mirroring
async def test_a_topic_of_the_same_name_stops_only_its_stream(send, source, standby):
    await send("XADD app:a 1 n 1; XADD app:b 1 n 1; XADD other 1 n 1")
    await send_to(standby, "XADD app:a 7 mine 1")
    plan = (await standby.mirror(source=SOURCE, pattern="^app:", dry_run=True)).plan
    assert [(one.name, bool(one.obstacle)) for one in plan] == [
        ("app:a", True),
        ("app:b", False),
    ]
    await standby.mirror(source=SOURCE, pattern="^app:")
    status = await standby.until(lambda one: one.problems and one.topics == 1)
    assert "another topic of that name" in status.problems[0].message
    await standby.alter(replace_conflicts=True)
    await settled(standby)
    await send("DEL other")
    await standby.promote()
    await assert_same(source, standby)


async def lose_stream(send, standby, **config):
    """Lets the source lose its only stream, as an empty restart does. Returns two days later."""
    await send(adding("s", 1, 3))
    await standby.mirror(source=SOURCE, **config)
    await settled(standby)
    await send("DEL s")
    await standby.until(lambda one: one.set_aside_topics)
    await standby.alter(paused=True)
    standby.cluster.nodes[1].clock.wall_offset_ms += 2 * 86_400_000
    await asyncio.sleep(900)  # The cluster accepts the new time after its grace period.


@pytest.mark.exhaustive
@pytest.mark.parametrize(("config", "kept"), [({}, 1), ({"keep_deleted_ms": 86_400_000}, 0)])
@mirroring
async def test_the_copy_of_a_lost_stream_expires_only_on_request(
    send, _source, standby, *, config, kept
):
    await lose_stream(send, standby, **config)
    assert (await standby.status()).set_aside_topics == kept
    for topic in await standby.client.admin.list_topics(namespace="set-aside"):
        assert len(await standby.read(topic.name)) == 3


@pytest.mark.exhaustive
@mirroring
async def test_no_limit_deletes_the_copy_of_a_lost_stream(send, _source, standby):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(apply_mirrors, "SET_ASIDE_TOPICS_MAX", 1)
        for module in apply_topics, topics:
            patch.setattr(module, "TOPICS_MAX", 2)
        await standby.mirror(source=SOURCE, replication_factor=1)
        for key in "ab":
            await send(adding(key, 1, 3))
            await settled(standby)
            await send(f"DEL {key}")
            await standby.until(lambda one: not one.topics)
        await send(adding("c", 1, 3))
        await asyncio.sleep(10)
        status = await standby.status()
        assert status.set_aside_topics == 2
        assert "the maximum" in status.problems[0].message
        first, _ = await standby.client.admin.list_topics(namespace="set-aside")
        await standby.client.admin.delete_topic(first.name)
        assert (await settled(standby)).topics == 1


@pytest.mark.longer
@mirroring
async def test_an_earlier_machine_version_still_deletes_copies_at_a_limit(send, _source, standby):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(features, "KEPT_COPIES", features.MACHINE_VERSION + 1)
        patch.setattr(apply_mirrors, "SET_ASIDE_TOPICS_MAX", 1)
        await send(f"{adding('a', 1, 3)}; {adding('b', 1, 3)}")
        await standby.mirror(source=SOURCE)
        await settled(standby)
        await send("DEL a b")
        await standby.until(lambda one: (one.topics, one.set_aside_topics) == (0, 1))


@pytest.mark.parametrize(
    ("database", "into", "namespace"),
    [(3, "", "db3"), (1, "", "shop"), (0, "", "default"), (3, "default", "default")],
)
@mirroring(settings={"redis_databases": ("default", "shop")})
async def test_a_database_is_copied_to_where_its_clients_look(
    send, _source, standby, *, database, into, namespace
):
    await send(f"SELECT {database}; XADD s 1 n 1")
    for _ in range(2):  # The second creation is a repeat.
        await standby.mirror(source=f"{SOURCE}/{database}", target_namespace=into)
    await settled(standby)
    assert standby.catalog.topic_by_name(f"{namespace}/s")
    assert await send_to(standby, f"SELECT {database}; XLEN s") == (0 if into else 1)


@mirroring
async def test_a_mirror_of_an_earlier_release_keeps_its_namespace(send, _source, standby):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RedisSource, "namespace_of", lambda *_: "default")
        await standby.mirror(source=f"{SOURCE}/3")
    assert not (await standby.mirror(source=f"{SOURCE}/3")).mirror.config.target_namespace
    await send("SELECT 3; XADD s 1 n 1")
    await settled(standby)
    assert await send_to(standby, "XLEN s") == 1
