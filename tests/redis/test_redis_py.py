"""Uses redis-py with its default settings against three nodes."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from redis import Redis, ResponseError
from redis.asyncio import Redis as AsyncRedis

FIELDS = {b"item": b"tea", b"bytes": b"\xff\x00\r\n"}


def test_entries_are_added_and_read_through_any_node(clients, key) -> None:
    a, b, c = clients
    ids = [a.xadd(key, FIELDS, id="1-1"), b.xadd(key, FIELDS), c.xadd(key, FIELDS)]
    assert a.xrange(key) == [(id, FIELDS) for id in ids]
    assert b.xrevrange(key, max=b"(" + ids[2], count=1) == [(ids[1], FIELDS)]
    with pytest.raises(ResponseError, match="equal or smaller than the target stream top item"):
        c.xadd(key, FIELDS, id="1-2")
    assert (a.xdel(key, ids[1]), b.xtrim(key, maxlen=1, approximate=False)) == (1, 1)
    info = c.xinfo_stream(key)
    assert (info["length"], info["entries-added"], info["first-entry"]) == (1, 3, (ids[2], FIELDS))
    assert (a.type(key), b.keys(f"{key}*")) == (b"stream", [key.encode()])
    assert (c.delete(key), a.exists(key), b.xrange(key)) == (1, 0, [])


@pytest.mark.parametrize("protocol", [2, 3])
async def test_a_blocking_read_ends_with_its_timeout_or_an_entry(addresses, key, protocol) -> None:
    a, b = (AsyncRedis.from_url(f"redis://{x}", protocol=protocol) for x in addresses[:2])
    async with a, b, asyncio.TaskGroup() as tasks:
        assert not await a.xread({key: "$"}, block=20)
        await a.xgroup_create(key, "workers", mkstream=True)
        plain = tasks.create_task(a.xread({key: "0"}, block=0))
        grouped = tasks.create_task(a.xreadgroup("workers", "ann", {key: ">"}, block=0))
        assert await a.xlen(key) == 0
        entries = [(await b.xadd(key, FIELDS), FIELDS)]
        expected = [[key.encode(), entries]] if protocol == 2 else {key.encode(): [entries]}
        assert [await plain, await grouped] == [expected, expected]


def test_consumers_read_claim_and_acknowledge(clients, key) -> None:
    a, b, c = clients
    a.xgroup_create(key, "workers", mkstream=True)
    first, second = entries = [(b.xadd(key, FIELDS), FIELDS) for _ in range(2)]
    assert c.xreadgroup("workers", "ann", {key: ">"}) == [[key.encode(), entries]]
    assert a.xclaim(key, "workers", "bob", 3_600_000, [first[0]]) == []
    assert a.xclaim(key, "workers", "bob", 0, [first[0]]) == [first]
    assert b.xreadgroup("workers", "ann", {key: "0"}) == [[key.encode(), [second]]]
    assert c.xautoclaim(key, "workers", "cy", 0) == [b"0-0", entries, []]
    pending = a.xpending_range(key, "workers", "-", "+", 10)
    assert [(row["consumer"], row["times_delivered"]) for row in pending] == [(b"cy", 3)] * 2
    assert [client.xack(key, "workers", first[0], second[0]) for client in clients] == [2, 0, 0]


def test_one_of_three_claimers_wins(clients, key) -> None:
    id = clients[0].xadd(key, FIELDS)
    clients[0].xgroup_create(key, "workers", "0")
    clients[0].xclaim(key, "workers", "gone", 0, [id], idle=7_200_000, force=True)

    def claim(node: int) -> list[bytes]:
        return clients[node].xclaim(key, "workers", f"c{node}", 3_600_000, [id], justid=True)

    with ThreadPoolExecutor(3) as pool:
        assert sorted(pool.map(claim, range(3))) == [[], [], [id]]


def test_a_read_in_a_pipeline_sees_the_writes_before_it(clients, key) -> None:
    pipeline = clients[0].pipeline(transaction=False)
    for number in range(1000):
        pipeline.xadd(key, {"number": number})
    *ids, length, entries = pipeline.xlen(key).xrange(key).execute()
    assert length == 1000
    assert entries == [(id, {b"number": b"%d" % number}) for number, id in enumerate(ids)]


def test_the_default_pipeline_forwards_and_acknowledges_an_entry(clients, key) -> None:
    a, b, c = clients
    a.xgroup_create(key, "workers", mkstream=True)
    id = a.xadd(key, FIELDS)
    b.xreadgroup("workers", "ann", {key: ">"})
    added, count = b.pipeline().xadd(f"{key}:out", FIELDS).xack(key, "workers", id).execute()
    assert (c.xrange(f"{key}:out"), count) == ([(added, FIELDS)], 1)
    assert c.xpending(key, "workers")["pending"] == 0


def test_another_data_type_is_refused_and_the_connection_stays_usable(clients, key) -> None:
    with pytest.raises(ResponseError, match=r"(?i)stream"):
        clients[0].set(key, "tea")
    assert clients[0].ping()


def test_the_consumers_of_replaced_pods_can_be_listed_and_deleted(clients, key) -> None:
    a, b, c = clients
    a.xgroup_create(key, "workers", mkstream=True)
    a.xadd(key, FIELDS)
    pods = [f"worker-{number:03}" for number in range(200)]
    pipeline = b.pipeline(transaction=False)
    for pod in pods:
        pipeline.xreadgroup("workers", pod, {key: ">"})
    pipeline.execute()
    assert [row["name"].decode() for row in c.xinfo_consumers(key, "workers")] == pods
    for pod in pods:
        pipeline.xgroup_delconsumer(key, "workers", pod)
    assert pipeline.execute() == [1] + [0] * 199
    assert a.xinfo_consumers(key, "workers") == []


def _group_state(client: Redis, key: str) -> tuple[list[bytes], dict]:
    pending = client.xpending_range(key, "workers", "-", "+", 10)
    return [row["message_id"] for row in pending], client.xinfo_groups(key)[0]


async def test_acknowledgements_and_positions_survive_killing_every_node(
    cluster, clients, key
) -> None:
    a, b, c = clients
    a.xgroup_create(key, "workers", mkstream=True)
    ids = [a.xadd(key, FIELDS) for _ in range(4)]
    b.xreadgroup("workers", "ann", {key: ">"}, count=2)
    b.xack(key, "workers", ids[0])
    b.xreadgroup("workers", "ann", {key: ">"}, count=1, noack=True)
    before = _group_state(c, key)
    assert (before[0], before[1]["last-delivered-id"]) == ([ids[1]], ids[2])
    for node_id in cluster.nodes:
        cluster.kill(node_id)
    await cluster.start()
    for client in clients:
        client.connection_pool.disconnect()
        assert _group_state(client, key) == before
    assert a.xreadgroup("workers", "bob", {key: ">"}) == [[key.encode(), [(ids[3], FIELDS)]]]


def test_entries_and_messages_may_have_nearly_16_mib(clients, key):
    sender, receiver, _ = clients
    for client in sender, receiver:  # A busy machine needs more than the default of 5 s.
        client.connection_pool.connection_kwargs["socket_timeout"] = 60
    large = b"x" * ((16 << 20) - 100)
    sender.xadd(key, {"value": large})
    ((_, fields),) = receiver.xrange(key)
    with receiver.pubsub() as listener:
        listener.subscribe(key)
        assert listener.get_message(timeout=10)["type"] == "subscribe"
        assert sender.publish(key, large) == 1
        published = listener.get_message(timeout=60)["data"]
    assert [fields[b"value"] == large, published == large] == [True, True]
    sender.delete(key)
