"""Checks that the salvage of a single node loses only the shared topics that the damage has hit."""

import asyncio
import re

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.store.metadata.shared.commands import BeginMove
from node.store.storage import keys
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.damage import instance_keys, instance_of
from tests.simulation.memory_engine import MemoryEngine
from tests.simulation.redis.harness import with_redis
from tests.simulation.shared.harness import checkpoint, keys_in, salvage, until_parked
from tests.tiers import tiered

KEYS = [f"s{n}" for n in range(6)]
longer = pytest.mark.longer


async def add(cluster, numbers):
    client = cluster.connect()
    for number in numbers:
        for key in KEYS:
            await client.call("XADD", key, number, "f", key)


async def contents(cluster, names=KEYS):
    client, found = cluster.connect(), {}
    for key in names:
        entries = await client.call("XRANGE", key, "-", "+")
        found[key] = [(int(entry_id.split(b"-")[0]), fields[1]) for entry_id, fields in entries]
    return found


def expected(numbers):
    return {key: [(number, key.encode()) for number in numbers] for key in KEYS}


@with_redis(nodes=1)
async def test_intact_data_has_no_findings(cluster):
    await add(cluster, (1, 2))
    await checkpoint(cluster)
    await add(cluster, (3,))
    await cluster.connect().call("XTRIM", "s0", "MAXLEN", 1)
    await cluster.connect().call("DEL", "s1")
    before = await contents(cluster)
    assert await salvage(cluster) == []
    assert await contents(cluster) == before


@pytest.mark.parametrize("is_flipped", [False, pytest.param(True, marks=longer)])
@pytest.mark.parametrize(
    ("kind", "at", "lost", "finding"),
    [
        (b"", 0, [], "its state is lost"),
        (b"e", 1, [2], "1 records are lost, at the offsets 1 to 1"),
        pytest.param(b"e", 3, [], "", marks=longer),  # The log still has it.
        pytest.param(b"r", 0, [], "", marks=longer),
        pytest.param(b"r", 2, [], "", marks=longer),
    ],
)
@with_redis(nodes=1, checkpoint_entries_max=1_000)
async def test_a_damaged_page_costs_only_its_stream(
    cluster, *, kind, at, lost, finding, is_flipped
):
    await add(cluster, (1, 2, 3))
    await checkpoint(cluster)
    await add(cluster, (4,))
    damaged = [instance_keys(cluster.nodes[1], "s3", kind)[at]]
    findings = await salvage(cluster, **{"flipped" if is_flipped else "lost": damaged})
    assert all(one.startswith("default/s3: ") for one in findings)
    assert finding in findings[0] if finding else not findings
    await add(cluster, (5,))
    kept = [(number, b"s3") for number in range(1, 6) if number not in lost]
    assert await contents(cluster) == expected(range(1, 6)) | {"s3": kept}


@longer
@with_redis(nodes=1)
async def test_a_stream_of_which_nothing_is_left_is_named(cluster):
    await add(cluster, (1,))
    await checkpoint(cluster)
    findings = await salvage(cluster, lost=instance_keys(cluster.nodes[1], "s3"))
    assert findings == ["default/s3: any records that it had are lost"]
    assert await contents(cluster) == expected([1]) | {"s3": []}


@longer
@with_redis(nodes=1, checkpoint_entries_max=1_000)
async def test_a_lost_log_entry_costs_no_record_that_was_applied(cluster):
    node = cluster.nodes[1]
    await add(cluster, (1,))
    await checkpoint(cluster)
    await add(cluster, (2, 3))
    entries = keys_in(node, instance_of(node.broker, "s3")[0].group_id, keys.ENTRY)
    assert await salvage(cluster, lost=entries[1:3])
    assert await contents(cluster) == expected([1, 2, 3])


@pytest.mark.parametrize("kinds", [b"t", *(pytest.param(k, marks=longer) for k in (b"#cn", b"t#"))])
@with_redis(nodes=1, checkpoint_entries_max=1_000)
async def test_lost_pages_of_the_catalog_cost_no_record(cluster, *, kinds):
    node = cluster.nodes[1]
    await add(cluster, (1, 2))
    await checkpoint(cluster)
    await cluster.connect().call("XADD", "later", 1, "f", "later")
    _, number = instance_of(node.broker, "s3")
    names = {ord("t"): b"default/s3", ord("#"): number.to_bytes(8)}
    prefixes = [b"p" + bytes(4) + bytes([kind]) + names.get(kind, b"") for kind in kinds]
    lost = [key for one in prefixes for key in keys_in(node, CONTROLLER_GROUP_ID, one)]
    findings = await salvage(cluster, lost=lost)
    name = f"salvaged-shared-{number}" if kinds == b"t#" else "s3"
    assert (name in " ".join(findings)) == (b"t" in kinds)
    wanted = expected([1, 2]) | {"later": [(1, b"later")]}
    wanted[name] = wanted.pop("s3")
    assert await contents(cluster, wanted) == wanted
    catalog = node.broker.catalog
    assert catalog.shared.counters.topics == catalog.shared.count_in("default") == 7
    assert await cluster.connect().call("DEL", *(wanted.keys() - {name})) == 6
    assert list(catalog.shared.names()) == [f"default/{name}"]


@longer
def test_a_lost_tree_of_an_encrypted_catalog_costs_no_record(monkeypatch):
    async def scenario(cluster):
        await add(cluster, (1, 2))
        await checkpoint(cluster)
        tree = keys_in(cluster.nodes[1], CONTROLLER_GROUP_ID, b"p" + bytes(4) + keys.PAGE_TREE)
        assert len(await salvage(cluster, lost=tree)) == len(KEYS)
        assert await contents(cluster) == expected([1, 2])
        assert not any(b"default" in key for key in keys_in(cluster.nodes[1], CONTROLLER_GROUP_ID))

    monkeypatch.setattr(MemoryEngine, "is_encrypted", True)
    with_redis.run(scenario, nodes=1, checkpoint_entries_max=1_000)


@longer
@pytest.mark.parametrize("kind", [keys.CHECKPOINT_SEGMENT, b""])
@with_redis(nodes=1)
async def test_streams_outlive_the_checkpoint_of_the_catalog(cluster, *, kind):
    node = cluster.nodes[1]
    await add(cluster, (1, 2))
    await checkpoint(cluster)
    numbers = [instance_of(node.broker, key)[1] for key in KEYS]
    findings = await salvage(cluster, lost=keys_in(node, CONTROLLER_GROUP_ID, kind))
    assert "rights is lost" in findings[0]
    names = KEYS if kind else [f"salvaged-shared-{number}" for number in numbers]
    assert list((await contents(cluster, names)).values()) == list(expected([1, 2]).values())
    await cluster.connect().call("XADD", "new", 1, "f", "new")
    assert await contents(cluster, ["new"]) == {"new": [(1, b"new")]}


@longer
@pytest.mark.parametrize("loses_catalog", [False, True])
@with_redis(nodes=1)
async def test_a_stream_that_has_moved_keeps_its_entries(cluster, *, loses_catalog):
    node = cluster.nodes[1]
    await add(cluster, (1, 2))
    topic = node.broker.catalog.topic_by_name("default/s3")
    await node.broker.controller.propose(BeginMove(topic_id=topic.topic_id))
    await add(cluster, (3,))
    await cluster.until(lambda: not node.broker.catalog.moving_topics(), "the move")
    await until_parked(cluster)
    lost = keys_in(node, CONTROLLER_GROUP_ID) if loses_catalog else ()
    findings = await salvage(cluster, lost=lost)
    names = re.findall(r"are in default/(\S+)", " ".join(findings)) if loses_catalog else KEYS
    assert loses_catalog or not findings
    assert sorted((await contents(cluster, names)).values()) == [*expected((1, 2, 3)).values()]


@longer
@pytest.mark.parametrize("kind", [b"g", b"d", b"w"])
@with_redis(nodes=1)
async def test_keys_still_expire_after_a_loss_among_the_pages_of_their_group(cluster, *, kind):
    node, client = cluster.nodes[1], cluster.connect()
    await add(cluster, (1,))
    for key in KEYS:
        await client.call("EXPIRE", key, 40)
    if kind != b"g":
        await until_parked(cluster)
    await checkpoint(cluster)
    lost = keys_in(node, instance_of(node.broker, "s3")[0].group_id, b"p" + bytes(4) + kind)
    assert lost
    await salvage(cluster, lost=lost)
    assert node.broker.catalog.shared.counters.topics == len(KEYS)
    await cluster.until(lambda: not node.broker.catalog.shared.counters.topics, "expiry")


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(150), longer=1))
@with_amqp(nodes=1)
async def test_queues_keep_every_message_that_no_finding_names(cluster, *, seed):
    random, node, channel = cluster.random, cluster.nodes[1], await cluster.channel(1)
    sent, taken = {key: [] for key in KEYS}, set()
    for key in KEYS:
        await channel.declare(key)
    for step in range(random.choice((20, 60))):
        key = random.choice(KEYS)
        if random.random() < 0.7:
            sent[key].append(body := f"{key} {step}".encode())
            channel.publish(key, body)
            await asyncio.sleep(0.05)
        elif (got := await channel.get(key, no_ack=True)) is not None:
            taken.add(got.body)
        if random.random() < 0.04:
            await checkpoint(cluster, keeps_log=random.random() < 0.5)
    await asyncio.sleep(1)
    stored = keys_in(node, instance_of(node.broker, random.choice(KEYS))[0].group_id)
    at, count = random.randrange(len(stored)), random.choice((1, 3, 12))
    findings = await salvage(cluster, lost=stored[at : at + count])

    channel = await cluster.channel(1)
    for key in KEYS:
        channel.publish(key, b"new")
        await asyncio.sleep(0.5)
        bodies = []
        while (got := await channel.get(key, no_ack=True)) is not None:
            bodies.append(got.body)
        assert bodies.pop() == b"new"
        assert bodies == [body for body in sent[key] if body in bodies], findings
        own = " ".join(one for one in findings if one.startswith(f"default/{key}: "))
        if " are lost" not in own:
            assert set(sent[key]) - taken <= set(bodies), findings
        if not (own or any("of its log" in one for one in findings)):
            assert taken.isdisjoint(bodies), (findings, stored[at : at + count])
