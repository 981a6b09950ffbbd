"""Checks that parked queues get copies from one entry, and behave as if they had been loaded."""

import asyncio

import pytest

from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused
from node.delivery.queue.scheduling.batch_reader import BatchReader
from node.delivery.queue.scheduling.ready_bytes import ReadyBytes
from node.delivery.subscriptions.readings import InstanceReader
from node.log.produce import group_appends, parked
from node.partition.commands import PRODUCER_IDLE_MS_MIN, ExpireProducers, Settings, Stamp
from node.partition.partial import PartialMachine
from node.store.metadata.partition_router import propose
from node.store.metadata.shared import apply
from node.store.replica import shared_store
from node.store.replica.instance_sizes import Figure
from quorumq.v1.admin_pb2 import PLACEMENT_DEDICATED
from quorumq.v1.queues_pb2 import QUEUE_OVERFLOW_REJECT_PUBLISH, DeleteQueueRequest
from quorumq.v1.records_pb2 import Record
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import numbers
from tests.simulation.backup.harness import drain, with_backups
from tests.simulation.damage import instance_keys
from tests.simulation.memory_engine import MemoryEngine
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.policies.harness import set_policy
from tests.simulation.shared.admin import alter
from tests.simulation.shared.copies import Copies, batch, parked_queues
from tests.simulation.shared.harness import (
    checkpoint,
    restart_all,
    salvage,
    shared_replicas,
    until_parked,
)
from tests.simulation.whole.shared_groups import page_violations

REJECTING = {"overflow": QUEUE_OVERFLOW_REJECT_PUBLISH}
longer = pytest.mark.longer
exhaustive = pytest.mark.exhaustive


@pytest.fixture(autouse=True)
def one_group(small_limits, monkeypatch):
    monkeypatch.setattr(apply, "SHARED_GROUPS", 1)


async def unload(broker, host):
    await broker.cluster.checkpoint(host.raft, lambda: None)
    host.store.cache.unload_unused()


def backlogs(copies):
    """Reads the leader's state without giving the queues a turn."""
    machines = [copies.leader.store.instance(number).machine for number in copies.numbers]
    return [queue.backlog_records(one.stable_offset) for one in machines for queue in one.queues]


@pytest.mark.longer
@with_api
async def test_one_entry_reaches_all_queues_and_restores_none_of_them(cluster, *, monkeypatch):
    limits = {"length_max": 9, "length_bytes_max": 9_000, "message_ttl_ms": 600_000}
    copies = await parked_queues(cluster, {}, limits, limits | REJECTING, {"priority_max": 3})
    await checkpoint_all(cluster)
    await restart_all(cluster)
    await cluster.until(
        lambda: copies.leader and copies.leader.store.leadership.may_create, "a leader"
    )
    await asyncio.sleep(1)
    await until_parked(cluster)
    await checkpoint_all(cluster)
    tables = []
    restore = PartialMachine.restore_table
    monkeypatch.setattr(
        PartialMachine, "restore_table", lambda m, a: tables.append(a) or restore(m, a)
    )
    index = copies.leader.group.last_index
    assert await copies.ask(copies.request(batch(b"even"), batch(b"odd"))) == []
    assert await copies.queues[0].publish(b"alone") == [True]
    await asyncio.sleep(1)
    assert {one.group.applied_index for one in shared_replicas(cluster)} == {index + 2}
    assert not any(one.store.awake or one.store.cache.held for one in shared_replicas(cluster))
    assert b"queues" not in tables
    assert 2 * tables.count(b"time") < tables.count(b"entries")  # Only the leader needs it.
    assert await copies.values() == [[b"even", b"alone"], [b"odd"], [b"even"], [b"odd"]]


async def checkpoint_all(cluster):
    for broker, host in zip(cluster.brokers(), shared_replicas(cluster), strict=True):
        await unload(broker, host)


@pytest.mark.longer
@with_api
async def test_a_repeat_stores_nothing_and_lists_the_same_exceptions(cluster):
    copies = await parked_queues(cluster, {}, REJECTING | {"length_max": 1}, {}, {}, {})
    await alter(cluster, "default/q3", record_bytes_max=10)
    await alter(
        cluster,
        "default/q4",
        dedup_window_count=1,
        dedup_window_ms=600_000,
        dedup_overflow="DEDUP_OVERFLOW_REFUSE",
    )
    await asyncio.sleep(3)
    first = copies.request(batch(b"a", dedup_id="a"))
    assert await copies.ask(first) == []
    await api_of(cluster).queues.delete_queue(DeleteQueueRequest(name="q2"), ANYONE)
    await asyncio.sleep(0.5)
    plain = batch(bytes(20))
    second = copies.request(*[plain] * 4, batch(b"b", dedup_id="b"))
    assert await asyncio.gather(copies.ask(second), copies.ask(second)) == [[1, 2, 3, 4]] * 2
    assert await copies.queues[1].values() == [b"a"]
    await restart_all(cluster)
    assert await copies.ask(second) == [1, 2, 3, 4]
    with pytest.raises(RequestRefused, match="all stored"):
        await copies.ask(first)
    assert await copies.queues[0].values() == [b"a", bytes(20)]
    assert await copies.queues[1].values() == []


@with_api(nodes=1)
async def test_a_repeat_waits_for_the_first_attempt_although_its_sender_expires(
    cluster, *, monkeypatch
):
    """After a refusal, the sender would store the copies again under another producer id."""
    copies = await parked_queues(cluster, {})
    await copies.send(b"earlier")
    validate = group_appends.GroupAppender._valid_copies

    async def validate_slowly(*arguments):
        await asyncio.sleep(1)
        return await validate(*arguments)

    monkeypatch.setattr(group_appends.GroupAppender, "_valid_copies", validate_slowly)
    request = copies.request(batch(b"once"))
    first = asyncio.create_task(copies.ask(request))
    await asyncio.sleep(0.1)
    store = copies.leader.store
    later = Stamp(store.stamp().log_time_ms + PRODUCER_IDLE_MS_MIN, 0)
    await propose(copies.leader, ExpireProducers(later, producer_ids=(1,), idle_ms=0))
    assert not store.machine.producers.count
    assert await asyncio.gather(first, copies.ask(request)) == [[], []]
    assert await copies.values() == [[b"earlier", b"once"]]


@with_api(nodes=1)
async def test_bad_requests_store_nothing(cluster, *, monkeypatch):
    monkeypatch.setattr(group_appends, "COPIED_BYTES_MAX", 100)
    copies = await parked_queues(cluster, {}, {})
    assert await copies.ask(copies.request(b"\xff")) == [0, 1]
    assert await copies.send(Record(dedup_id="a"), Record()) == [0, 1]
    with pytest.raises(RequestRefused, match="exceed 100 bytes"):
        await copies.ask(copies.request(batch(bytes(101)), batch(bytes(102))))
    copies.numbers *= 2
    with pytest.raises(RequestRefused, match="different topics"):
        await copies.send(b"x")
    assert await copies.values() == [[], []]


@pytest.mark.longer
@pytest.mark.parametrize("limit", [{"length_max": 3}, {"length_bytes_max": 350}])
@with_api
async def test_limits_count_the_copies_in_flight(cluster, *, limit):
    copies = await parked_queues(cluster, limit | REJECTING, limit)
    senders = [Copies(cluster, copies.queues) for _ in range(6)]
    for producer_id, sender in enumerate(senders, 1):
        sender.producer_id = producer_id
    answers = await asyncio.gather(*(sender.send(bytes(100)) for sender in senders))
    assert sorted(answers) == [[]] * 3 + [[0]] * 3
    await asyncio.sleep(1)
    assert backlogs(copies) == [3, 3]


@with_api(nodes=1)
async def test_a_byte_limit_counts_the_bodies_of_a_compressed_backlog(cluster):
    copies = await parked_queues(cluster, REJECTING | {"length_bytes_max": 10_000})
    async with (
        await ClusterBackend(cluster).connect() as client,
        client.producer("q0", compression="zstd") as producer,
    ):
        await producer.send(bytes(9_950))
    await until_parked(cluster)
    assert 0 < copies.leader.store.sizes.total("default") < 1_000
    assert await copies.send(bytes(100)) == [0]


@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=longer)])
@with_api(nodes=1)
async def test_copies_expire_on_time(cluster, *, restarts):
    copies = await parked_queues(cluster, {"message_ttl_ms": 10_000}, {}, {}, {}, {})
    await set_policy(cluster, "q1", message_ttl_ms=10_000)
    await alter(cluster, "default/q2", retention_ms=10_000)
    await asyncio.sleep(1)
    await until_parked(cluster)
    await copies.ask(copies.request(*[batch(b"x")] * 3, batch(b"x", ttl_ms=10_000)))
    assert not copies.leader.store.cache.held
    if restarts:
        await restart_all(cluster)
    await asyncio.sleep(5)
    await copies.send(b"later")
    assert backlogs(copies) == [2] * 5
    await asyncio.sleep(8)
    assert backlogs(copies) == [1, 1, 1, 1, 2]


@longer
@with_api(nodes=1)
async def test_copies_do_not_keep_an_unused_queue_from_expiring(cluster):
    copies = await parked_queues(cluster, {"idle_expiry_ms": 30_000})
    stored = 0
    while stored < 40 and not await copies.send(b"x"):
        stored += 1
        await asyncio.sleep(1)
    assert 24 <= stored <= 33


@with_api(nodes=1)
async def test_loaded_queues_and_dedup_ids_share_the_entry(cluster):
    copies = await parked_queues(cluster, {}, {})
    records = [Record(value=value, dedup_id=value) for value in numbers(3)]
    async with copies.queues[0].consumer() as received:
        index = copies.leader.group.last_index
        assert await copies.send(*records[:2]) == []
        await cluster.until(lambda: received == numbers(2), "two deliveries")
        assert copies.leader.group.last_index == index + 1
        assert await copies.send(*records) == []
        await cluster.until(lambda: received == numbers(3), "the third")
    assert await copies.queues[1].values() == numbers(3)


@with_api(nodes=1)
async def test_statistics_accounts_and_quotas_follow_the_copies(cluster):
    copies = await parked_queues(cluster, {}, {"length_max": 100})
    await copies.send(b"first")
    await copies.queues[0].drain()
    await until_parked(cluster)
    (broker,) = cluster.brokers()

    async def read(reader):
        topics = map(broker.catalog.topic, copies.numbers)
        return [await reader.read_parked(topic, Deadline(5)) for topic in topics]

    followed = await read(InstanceReader(broker.router))
    await copies.send(b"a", b"b")
    await asyncio.sleep(1)
    await copies.queues[0].publish(b"c")
    assert followed == await read(InstanceReader(broker.router))
    sizes = copies.leader.store.sizes
    assert sizes.total("default") == sum(one.stored_bytes for one in followed)
    assert sizes.scan(Figure.BACKLOG, 0, 9) == [(3, number) for number in copies.numbers]


@with_api(nodes=1)
async def test_a_long_backlog_is_classified_as_it_grows(cluster, *, monkeypatch):
    monkeypatch.setattr(parked, "UNATTENDED_COMMANDS_MAX", 10)
    copies = await parked_queues(cluster, {"message_ttl_ms": 600_000})
    for value in numbers(30):
        await copies.send(value)
        await asyncio.sleep(0.5)
    (queue,) = copies.leader.store.instance(copies.numbers[0]).machine.queues
    assert queue.cursor >= 19


@with_api(nodes=1)
async def test_steady_copies_let_a_queue_be_parked_again(cluster):
    copies = await parked_queues(cluster, *[{"length_max": 999}] * 2)
    for queue in copies.queues:
        await queue.info()
        await asyncio.sleep(0.02)
    for value in numbers(60):
        await copies.send(value)
        await asyncio.sleep(0.03)
    assert not copies.leader.store.cache.held
    assert await copies.values() == [numbers(60)] * 2


@exhaustive
@with_api(nodes=1)
async def test_a_group_forgets_an_idle_sender(cluster):
    copies = await parked_queues(cluster, {})
    request = copies.request(batch(b"once"))
    machine = copies.leader.store.machine
    machine.settings = Settings(version=2, producer_expiry_ms=100_000)
    await copies.ask(request)
    await cluster.until(lambda: not machine.producers.count, "the expiry", within_s=200)
    with pytest.raises(RequestRefused, match="PRODUCER_EXPIRED"):
        await copies.ask(request)


@pytest.mark.exhaustive
@longer
@with_api(nodes=1)
async def test_a_load_measures_the_backlog_of_a_byte_limit_in_steps(cluster, *, monkeypatch):
    """The priority puts all batches into one waiting row."""
    copies = await parked_queues(cluster, {"length_bytes_max": 60_000, "priority_max": 1})
    for _ in range(599):
        await copies.send(bytes(100))
    await copies.send(Record(value=bytes(100), priority=1), Record())
    await copies.queues[0].info()
    await until_parked(cluster)
    steps = [[]]
    sync = ReadyBytes._sync_rows
    read = BatchReader.records
    monkeypatch.setattr(ReadyBytes, "_sync_rows", lambda *a: steps.append([]) or sync(*a))
    monkeypatch.setattr(BatchReader, "records", lambda *a: steps[-1].append(1) or read(*a))
    await copies.send(bytes(200))
    await cluster.until(lambda: backlogs(copies) == [600], "two evictions")
    assert max(map(len, steps)) < 500 < sum(map(len, steps))


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=exhaustive) for n in range(1, 8))])
def test_what_a_replica_has_loaded_changes_nothing(seed, monkeypatch):
    """Node 1 loads instances at random, node 2 unloads them, and any node may crash."""
    monkeypatch.setattr(shared_store, "COMMANDS_PER_TURN", 1)
    monkeypatch.setattr(MemoryEngine, "is_encrypted", seed % 2 == 1)

    async def disturb(cluster, copies):
        random = cluster.random
        await asyncio.sleep(random.choice((0, 0.001, 0.003)))
        if random.random() < 0.1:
            victim = random.choice([n for n in cluster.nodes.values() if n.node_id != copies.via])
            await victim.crash()
            victim.start()
            await cluster.until(
                lambda: victim.services and len(shared_replicas(cluster)) == 3, "a restart"
            )
        first, second, _ = shared_replicas(cluster)
        first.store.instance(random.choice(copies.numbers))
        await unload(cluster.nodes[2].broker, second)

    async def scenario(cluster):
        random = cluster.random
        configs = {}, {}, {"length_max": 99}, {"message_ttl_ms": 600_000}, {"priority_max": 2}
        copies = await parked_queues(cluster, *configs)
        received = {queue: [] for queue in copies.queues}
        for value in numbers(30):
            copies.via = random.choice(list(cluster.nodes))
            sending = copies.send(value, dedup_id=random.choice((b"", value)))
            unstored, _ = await asyncio.gather(sending, disturb(cluster, copies))
            for place in unstored:
                assert await copies.queues[place].publish(value) == [True]
            if random.random() < 0.2:
                queue = random.choice(copies.queues)
                received[queue] += await queue.values()
            await asyncio.sleep(random.choice((0, 0.6)))
        await until_parked(cluster)
        await asyncio.sleep(1)
        assert await page_violations(cluster, {}) == []
        for queue, values in received.items():
            assert values + await queue.values() == numbers(30)

    with_api.run(scenario, seed=seed)


@longer
@with_api(checkpoint_entries_max=10)
async def test_copies_survive_a_catch_up_and_a_move(cluster):
    copies = await parked_queues(cluster, {}, {})
    index = copies.leader.group.last_index
    await cluster.nodes[3].crash()
    for value in numbers(40):
        assert await copies.send(value) == []
    assert copies.leader.log.first_index > index + 1
    cluster.nodes[3].start()

    def has_caught_up():
        indexes = [one.group.applied_index for one in shared_replicas(cluster)]
        return indexes == indexes[:1] * 3

    await cluster.until(has_caught_up, "a catch-up")
    await asyncio.sleep(3)
    assert await page_violations(cluster, {}) == []
    last = copies.request(batch(b"40"))
    await copies.ask(last)
    await alter(cluster, "default/q0", placement=PLACEMENT_DEDICATED)
    assert await copies.ask(last) == []
    assert await copies.send(b"41") == [0]
    assert await copies.values() == [numbers(41), numbers(42)]


@longer
@with_api
async def test_a_replica_that_is_behind_applies_few_copies_in_a_turn(cluster, *, monkeypatch):
    monkeypatch.setattr(shared_store, "COMMANDS_PER_TURN", 4)
    copies = await parked_queues(cluster, {}, {})
    await cluster.nodes[3].crash()
    for value in numbers(10):
        await copies.send(value)
    counts = []
    apply_entries = shared_store.SharedStore.apply

    def counting(*arguments):
        replies = apply_entries(*arguments)
        counts.append(sum(len(reply) for reply in replies if isinstance(reply, list)))
        return replies

    monkeypatch.setattr(shared_store.SharedStore, "apply", counting)
    cluster.nodes[3].start()
    await cluster.until(lambda: sum(counts) >= 20, "all copies")
    assert max(counts) <= 5


@longer
@with_backups
async def test_a_backup_has_the_copies(scene):
    copies = await parked_queues(scene.cluster, {}, {})
    await copies.send(b"a", b"b")
    await scene.create()
    async with scene.restored() as client:
        assert [await drain(client, name) for name in ("q0", "q1")] == [[b"a", b"b"]] * 2


@longer
@two_sites(nodes=1)
async def test_a_mirror_repeats_the_copies_from_the_log(source, standby):
    copies = await parked_queues(source.cluster, {}, {})
    await standby.mirror()
    await standby.caught_up()
    mirrored = Copies(standby.cluster, copies.queues[:1])
    commands = mirrored.leader.store.cache.command_count(mirrored.numbers[0])
    for value in numbers(3):
        await copies.ask(copies.request(batch(value), batch(b"other")))
    await standby.caught_up()
    assert mirrored.leader.store.cache.command_count(mirrored.numbers[0]) == commands + 3
    assert await mirrored.send(b"read-only") == [0]
    await standby.promote()
    assert await copies.send(b"handed over") == [0, 1]
    assert [await standby.drain(name) for name in ("q0", "q1")] == [numbers(3), [b"other"] * 3]


@longer
@pytest.mark.parametrize("kind", [b"", b"e", b"r"])
@with_api(nodes=1, checkpoint_entries_max=1_000)
async def test_a_salvage_finds_the_copies_in_the_log(cluster, *, kind):
    copies = await parked_queues(cluster, {}, {})
    await copies.send(b"saved")
    await checkpoint(cluster)
    await copies.ask(copies.request(batch(b"a"), batch(b"b")))
    pages = instance_keys(cluster.nodes[1], "q1", kind)
    await salvage(cluster, lost=pages if kind == b"r" else [pages[-1 if kind else 0]])
    assert await copies.values() == [[b"saved", b"a"], [b"saved", b"b"]]
