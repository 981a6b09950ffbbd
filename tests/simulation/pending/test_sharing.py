"""Tests a consumer group together with other protocols, operators and backups."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.delivery.kafka_groups.model import CommittedOffset, MemberClaim
from node.protocols.amqp import methods
from node.protocols.redis.entry_adding import add_atomically
from node.protocols.redis.group_settling import prepare_xacks
from quorumq import RecordOptions
from tests.integration.backups import pull, values
from tests.simulation.amqp.consumers import fill, numbers, qos, received
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.entries.harness import arguments
from tests.simulation.pending.harness import Member
from tests.tiers import tiered


async def made_elsewhere(scene, **settings):
    await scene.client.admin.create_topic("s")
    await scene.client.admin.create_subscription("s", "g", kind="queue", **settings)
    return Member(scene.cluster)


@with_backups
async def test_native_consumers_share_the_group(scene):
    redis, client = await made_elsewhere(scene), scene.client
    await redis.fill(4)
    leased = await pull(client, "s", "g", 2)
    assert (await redis("XGROUP CREATE s g 0")).startswith("BUSYGROUP")
    (group,) = await redis("XINFO GROUPS s")
    assert (group[b"last-delivered-id"], group[b"lag"]) == (b"2-0", 2)
    assert await redis.read("a") == [3, 4]
    assert await redis("XDELEX s ACKED IDS 1 1") == [2]
    blocked = asyncio.ensure_future(redis.read("b", "BLOCK 0"))
    await asyncio.sleep(0.1)
    await client.settle([leased[0].receipt], "release")
    assert await blocked == [1]
    assert await redis.pending() == {1: ("b", 2), 3: ("a", 1), 4: ("a", 1)}
    assert await redis("XACK s g 1 3") == 2
    await client.settle([leased[1].receipt], "ack")
    assert await drain(client, "s", name="g") == []
    (partition,) = (await client.admin.describe_subscription("s", "g")).partitions
    assert (partition.ack_floor, partition.leased_records) == (3, 1)


@with_backups
async def test_filters_delays_and_dead_letters_apply(scene):
    client = scene.client
    await client.admin.create_topic("dead")
    settings = {"dead_letter_topic": "dead", "failed_attempts_max": 2, "subject_filter": "in"}
    redis = await made_elsewhere(scene, **settings)
    async with client.producer("s") as producer:
        producer.send(b"late", options=RecordOptions(subject="in", delay_ms=5_000))
        producer.send(b"other", options=RecordOptions(subject="out"))
        producer.send(b"poison", options=RecordOptions(subject="in"))
    late, _, poison = await redis.ids("s")
    for wanted, options in ((poison, ""), (late, "BLOCK 0")):
        reply = await redis(f"XREADGROUP GROUP g a {options} STREAMS s >")
        assert [entry_id for entry_id, _ in reply[b"s"]] == [wanted]
    assert len(await redis("XCLAIM s g b 0", poison)) == 1
    assert await redis("XCLAIM s g c 0", poison) == []
    assert await redis("XNACK s g FATAL IDS 1", late) == 1
    assert await redis.pending() == {}
    await asyncio.sleep(1)
    assert await values(client, "dead") == [b"poison", b"late"]
    await client.admin.create_subscription("s", "keyed", kind="queue", ordered_by_key=True)
    with pytest.raises(RequestRefused, match=r"cannot read .* ordered_by_key"):
        await redis("XREADGROUP GROUP keyed a STREAMS s >")


@pytest.mark.longer
@with_backups
async def test_operators_see_and_release_pending_entries(scene):
    redis, admin = await made_elsewhere(scene), scene.client.admin
    await redis.fill(5)
    assert (await redis.read("a", "COUNT 3"), await redis.read("b")) == ([1, 2, 3], [4, 5])
    await redis("XACK s g 2")
    sessions = await admin.list_sessions("s", "g")
    assert [(one.session_id, one.leased_records) for one in sessions] == [
        ("redis:a", 2),
        ("redis:b", 2),
    ]
    first, second = await admin.list_leases("s", "g")
    assert [(one.first, one.last) for one in first.ranges] == [(0, 0), (2, 2)]
    browsed = [one async for one in admin.browse_records("s", "g")]
    assert [(one.offset, one.session_id) for one in browsed][1:3] == [
        (2, "redis:a"),
        (3, "redis:b"),
    ]
    assert "redis:b" in str(await admin.trace("s", 0, 3))
    assert await admin.release_leases("s", "g", leases=[(0, second.lease_id)]) == 2
    assert await admin.kick_session("s", "g", "redis:a") == 2
    assert await redis.read("c") == [1, 3, 4, 5]
    assert [one[b"name"] for one in await redis("XINFO CONSUMERS s g")] == [b"b", b"c"]
    await admin.purge("s", "g")
    assert await redis.pending() == {}


@with_backups
async def test_a_transaction_acknowledges_and_adds_or_does_neither(scene):
    redis = await made_elsewhere(scene)
    await redis.fill(3)
    await redis.read("a")
    await redis("XADD out 1 value first")
    counts, acks = await prepare_xacks(redis, [arguments(f"XACK s g 1 {n} 9") for n in (1, 2)])
    assert (counts, len(acks)) == ([1, 1], 1)
    adds = [arguments("XADD out * value done")]
    await add_atomically(redis, adds, acks)
    with pytest.raises(RequestRefused, match="TRANSACTION_ABORTED"):
        await add_atomically(redis, adds, acks)
    assert (await redis.pending(), await redis("XLEN out")) == ({3: ("a", 1)}, 2)


@pytest.mark.longer
@with_backups
async def test_a_backup_keeps_consumers_and_pending_entries(scene):
    redis = Member(scene.cluster)
    await redis.fill(5)
    await redis("XGROUP CREATE s g 0")
    await redis.read("a", "COUNT 4")
    for line in ("XCLAIM s g b 0 2", "XACK s g 3", "XTRIM s MINID 2"):
        await redis(line)
    await scene.create()
    await scene.restore(scene.client, {"s": "copy"})
    original, copy = [(await redis(f"XINFO STREAM {key} FULL"))[b"groups"] for key in ("s", "copy")]
    assert copy == original
    assert await redis.pending("copy") == {1: ("a", 1), 2: ("b", 2), 4: ("a", 1)}
    assert len((await redis("XREADGROUP GROUP g a STREAMS copy >"))[b"copy"]) == 1


@pytest.mark.longer
@with_amqp
async def test_an_amqp_consumer_shares_a_declared_queue(cluster):
    channel, redis = await cluster.channel(2), Member(cluster)
    await fill(channel, "s", 5, arguments={"x-message-ttl": 60_000, "x-max-length": 9})
    (group,) = await redis("XINFO GROUPS s")
    read = f"XREADGROUP GROUP {group[b'name'].decode()} a COUNT 2 BLOCK 0 STREAMS s >"

    async def bodies():
        return [fields[fields.index(b"value") + 1] for _, fields in (await redis(read))[b"s"]]

    assert await bodies() == [b"0", b"1"]
    assert await channel.count("s") == 3
    await qos(channel, 1)
    tag = await channel.consume("s", exclusive=True)
    assert numbers(await received(channel)) == [2]
    with pytest.raises(RequestRefused, match="exclusive consumer"):
        await redis(read)
    await channel.call(methods.BasicCancel(consumer_tag=tag))
    await channel.close()
    await asyncio.sleep(1)
    assert await bodies() + await bodies() == [b"2", b"3", b"4"]


@pytest.mark.parametrize(
    "removal",
    tiered(
        [
            "XACKDEL s g ACKED IDS 3 1 2 3",
            "XDELEX s ACKED IDS 3 1 2 3",
            "XTRIM s MAXLEN 0 ACKED",
            "XTRIM s MINID ~ 4 ACKED",
            "XADD s MAXLEN 0 ACKED 4 value 4",
        ],
        longer=2,
    ),
)
@pytest.mark.parametrize("subscriber", ["stream", "queue", "Kafka group", "deleted"])
@with_backups
async def test_acked_spares_what_any_subscriber_has_not_consumed(scene, *, removal, subscriber):
    redis, admin = await made_elsewhere(scene), scene.client.admin
    await redis.fill(3)
    if subscriber == "Kafka group":
        offsets = {("default/s", 0): CommittedOffset(1)}
        context = redis.new_context()
        assert not await redis.api.groups.commit("k", MemberClaim(), offsets, context)
    else:
        kind = "queue" if subscriber == "queue" else "stream"
        await admin.create_subscription("s", "other", kind=kind, start=1)
    if subscriber == "deleted":
        await admin.delete_subscription("s", "other")
    assert await redis.read("a") == [1, 2, 3]
    if not removal.startswith("XACKDEL"):
        await redis("XACK s g 1 2 3")
    reply, is_needed = await redis(removal), subscriber != "deleted"
    if "IDS" in removal:
        assert reply == ([1, 2, 2] if is_needed else [1, 1, 1])
    left = [one for one in await redis.ids("s") if one != b"4-0"]
    assert left == ([b"2-0", b"3-0"] if is_needed else [])
