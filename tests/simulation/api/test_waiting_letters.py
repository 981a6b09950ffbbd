"""Tests when dead letters wait or are dropped, and what their accounts and events say."""

import asyncio
from random import Random

import pytest

from node.base.records.deaths import deaths_of
from node.base.rpc.errors import RequestRefused
from node.delivery.dead_letters import letter_pass, reading, series_transits
from node.partition.queues import requeuer
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of, with_api
from tests.simulation.api.declared import declared, numbers
from tests.simulation.api.letters import (
    AT_LEAST_ONCE,
    AT_MOST_ONCE,
    REJECT,
    RETRY_S,
    bind,
    create,
    delete,
    hold,
    into,
    outcomes,
    reject_new,
    wait_reason,
    with_keys,
)
from tests.simulation.events.harness import events
from tests.simulation.policies.harness import delete_policy, set_policy


@with_api(nodes=1)
async def test_a_record_without_a_subject_is_routed_by_the_name_of_its_queue(cluster):
    failed = await declared(cluster, "failed")
    await bind(cluster, "amq.direct", "failed", key="orders")
    await reject_new(await declared(cluster, "orders", dead_letter_exchange="amq.direct"), b"job")
    (letter,) = await failed.get(wait_ms=1_000)
    assert letter.record.subject == "orders"
    assert deaths_of(letter.record).deaths[0].routing_keys == ["orders"]


@pytest.mark.longer
@pytest.mark.parametrize("by_policy", [False, True])
@with_api(nodes=1)
async def test_at_least_once_waits_for_room_and_repeats_no_copy(cluster, *, by_policy):
    small = await declared(cluster, "small", length_max=2, **REJECT)
    large = await declared(cluster, "large")
    await bind(cluster, "amq.fanout", "small", "large")
    settings = {"dead_letter_exchange": "amq.fanout", **AT_LEAST_ONCE}
    if by_policy:
        await set_policy(cluster, "^q$", **settings)
    source = await declared(cluster, **({} if by_policy else settings))
    await reject_new(source, *numbers(4))
    assert await outcomes(source) == dict(kept=2, waiting=2)
    assert await wait_reason(source) == "a destination is full"
    statistics = await source.api.admin.get_statistics(admin.GetStatisticsRequest(), ANYONE)
    assert statistics.subscriptions[0].dead_letter_wait_reason == "a destination is full"
    arrived = await small.values()
    assert await outcomes(source) == dict(kept=4)
    assert not await wait_reason(source)
    assert arrived + await small.values() == await large.values() == numbers(4)


@pytest.mark.longer
@with_api(nodes=1)
async def test_at_least_once_waits_for_an_exchange_and_for_each_route(cluster):
    failed = await declared(cluster, "failed")
    source = await declared(cluster, dead_letter_exchange="dlx", **AT_LEAST_ONCE)
    await reject_new(source, *with_keys("abab"))
    assert await outcomes(source) == dict(waiting=4)
    assert await wait_reason(source) == "exchange 'dlx' does not exist"
    request = routing.DeclareExchangeRequest(name="dlx", config={"type": "EXCHANGE_TYPE_DIRECT"})
    await source.api.routing.declare_exchange(request, ANYONE)
    await bind(cluster, "dlx", "failed", key="b")
    assert await outcomes(source) == dict(kept=2, waiting=2)
    assert await wait_reason(source) == "exchange 'dlx' has no queue for them"
    await reject_new(source, Record(subject="b", value=b"new"))
    assert await outcomes(source, after_s=0.2) == dict(kept=3, waiting=2)
    await cluster.nodes[1].stop()
    cluster.nodes[1].start()
    await asyncio.sleep(5)
    await bind(cluster, "dlx", "failed", key="a")
    assert await outcomes(source) == dict(kept=5)
    assert await failed.values() == [b"1", b"3", b"new", b"0", b"2"]


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_retry_reads_only_one_letter_for_a_full_queue(cluster, *, monkeypatch):
    small = await declared(cluster, "small", length_max=1, **REJECT)
    await bind(cluster, "amq.direct", "small", key="a")
    source = await declared(cluster, dead_letter_exchange="amq.direct", **AT_LEAST_ONCE)
    await reject_new(source, *with_keys("ab" * 10))
    assert await outcomes(source, after_s=3 * RETRY_S) == dict(kept=1, waiting=19)
    read = set()

    def next_batch(*arguments):
        batch = reading.next_batch(*arguments)
        read.update(one.offset for one in batch)
        return batch

    monkeypatch.setattr(letter_pass, "next_batch", next_batch)
    assert await outcomes(source) == dict(kept=1, waiting=19)
    assert read == {2}
    assert await small.values() == [b"0"]
    assert await outcomes(source) == dict(kept=2, waiting=18)


@pytest.mark.longer
@pytest.mark.parametrize(("series", "kept"), [(1, 2), (2, 4), (3, 6)])
@with_api(nodes=1)
async def test_letters_pass_waiting_ones_within_limits(cluster, *, monkeypatch, series, kept):
    monkeypatch.setattr(series_transits, "SERIES_LETTERS_MAX", 4)
    monkeypatch.setattr(letter_pass, "SERIES_MAX", series)
    monkeypatch.setattr(reading, "BATCH_RECORDS", 1)
    failed = await declared(cluster, "failed")
    await bind(cluster, "amq.direct", "failed", key="b")
    source = await declared(cluster, dead_letter_exchange="amq.direct", **AT_LEAST_ONCE)
    await reject_new(source, *with_keys("abababbabb"))
    assert await outcomes(source) == dict(kept=kept, waiting=10 - kept)
    await bind(cluster, "amq.direct", "failed", key="a")
    assert await outcomes(source) == dict(kept=10)
    assert sorted(await failed.values()) == numbers(10)


@pytest.mark.parametrize("limit", ["length_max", "length_bytes_max"])
@with_api(nodes=1)
async def test_waiting_letters_fill_their_queue(cluster, *, limit):
    source = await declared(cluster, **{limit: 3}, **into("missing"), **AT_LEAST_ONCE)
    await reject_new(source, b"a", b"b")
    with pytest.raises(RequestRefused, match="OPERATION_CONFLICT"):
        await delete(source, if_empty=True)
    assert await source.publish(b"c", b"d") == [True, "QUOTA"]
    assert (await delete(source)).deleted_messages == 3


@pytest.mark.parametrize("settings", [AT_MOST_ONCE, AT_MOST_ONCE | REJECT])
@with_api(nodes=1)
async def test_at_most_once_drops_a_refused_copy_with_an_event(cluster, *, settings):
    await declared(cluster, "one", length_max=1, **REJECT)
    await declared(cluster, "three", length_max=3, **REJECT)
    await bind(cluster, "amq.fanout", "one", "three")
    source = await declared(cluster, dead_letter_exchange="amq.fanout", **settings)
    await reject_new(source, *numbers(4))
    assert await outcomes(source, after_s=2) == dict(kept=3, dropped=1)
    expected = dict(one=("DeadLetterDrop", 3), three=("DeadLetterDrop", 1), q=("Rejection", 1))
    for name, event in expected.items():
        found = await events(api_of(cluster), queue=name)
        assert [(one.operation, one.messages) for one in found] == [event]


@pytest.mark.parametrize(
    ("settings", "expected"), [({}, dict(kept=3)), (AT_LEAST_ONCE, dict(kept=2, waiting=1))]
)
@with_api(nodes=1)
async def test_a_full_quorum_queue_refuses_only_letters_that_wait(cluster, *, settings, expected):
    full = await declared(cluster, "full", length_max=1, shows_delivery_count=True, **REJECT)
    source = await declared(cluster, **into("full"), **settings)
    await reject_new(source, *numbers(3))
    assert await outcomes(source, after_s=1) == expected
    assert await full.publish(b"job") == ["QUOTA"]


@with_api(nodes=1)
async def test_at_most_once_drops_a_letter_that_its_destination_filters_out(cluster):
    await create(cluster, "picky", queue={"subject_filter": "a"})
    await bind(cluster, "amq.fanout", "picky")
    source = await declared(cluster, dead_letter_exchange="amq.fanout", **AT_MOST_ONCE)
    await reject_new(source, *with_keys("abb"))
    assert await outcomes(source, after_s=1) == dict(kept=1, dropped=2)


@pytest.mark.longer
@pytest.mark.parametrize(
    ("settings", "passed_on"), [(AT_MOST_ONCE, [b"job"]), ({}, []), (AT_LEAST_ONCE, [])]
)
@with_api(nodes=1)
async def test_retries_do_not_multiply_what_a_full_queue_passes_on(cluster, *, settings, passed_on):
    last = await declared(cluster, "last")
    overflow = pb.QUEUE_OVERFLOW_REJECT_PUBLISH_DLX
    await declared(cluster, "full", length_max=0, overflow=overflow, **into("last"))
    hold(await declared(cluster, "stuck"))
    await bind(cluster, "amq.fanout", "full", "stuck")
    source = await declared(cluster, dead_letter_exchange="amq.fanout", **settings)
    await reject_new(source, b"job")
    assert await outcomes(source, after_s=3 * RETRY_S) == dict(waiting=1)
    assert await last.values() == passed_on


@pytest.mark.longer
@with_api
async def test_letters_follow_the_replacement_of_an_unavailable_queue(cluster):
    await create(cluster, "fragile", replication_factor=1)
    await bind(cluster, "amq.fanout", "fragile")
    fragile = await declared(cluster, "fragile", durable=True)
    await fragile.avoid_leader().stop()
    spare = await declared(cluster, "spare", via=fragile.via)
    source = await declared(cluster, via=fragile.via, dead_letter_exchange="amq.fanout")
    await reject_new(source, *numbers(5))
    await asyncio.sleep(2)
    request = routing.BindRequest(bindings=[{"source": "amq.fanout", "queue": "spare"}])
    await source.api.routing.bind(request, ANYONE)
    await source.api.admin.delete_topic(admin.DeleteTopicRequest(name="fragile"), ANYONE)
    assert await outcomes(source) == dict(kept=5)
    assert await spare.values() == numbers(5)


@pytest.mark.exhaustive
@with_api
async def test_letters_outlast_their_policy_their_leader_and_many_attempts(cluster):
    failed = await declared(cluster, "failed")
    await set_policy(cluster, "^q$", **into("failed"))
    source = await declared(cluster)
    hold(failed)
    await reject_new(source, *numbers(3))
    await delete_policy(cluster)
    await asyncio.sleep(1)
    await reject_new(source, b"without an exchange")
    await source.avoid_leader().stop()
    assert await outcomes(source, after_s=7 * RETRY_S) == dict(waiting=4)
    failed.via = source.via
    hold(failed, 0)
    assert await outcomes(source) == dict(waiting=1, kept=3)
    assert await failed.values() == numbers(3)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(4))
@with_api
async def test_letters_that_pass_each_other_arrive_once_despite_restarts(
    cluster, *, monkeypatch, seed
):
    if seed >= 2:
        monkeypatch.setattr(series_transits, "SERIES_LETTERS_MAX", 4)
        monkeypatch.setattr(requeuer, "SEPARATE_LETTER_ROWS_MAX", 1)
    random = Random(seed)
    if seed % 2:
        await set_policy(cluster, placement=admin.PLACEMENT_DEDICATED)
    small = await declared(cluster, "small", length_max=4, **REJECT)
    large = await declared(cluster, "large")
    await bind(cluster, "amq.direct", "small", "large", key="a")
    await bind(cluster, "amq.direct", "large", key="b")
    source = await declared(cluster, dead_letter_exchange="amq.direct", **AT_LEAST_ONCE)
    records = with_keys(random.choices("abc", k=45))
    for first in range(0, len(records), 15):
        await reject_new(source, *records[first : first + 15])
        await asyncio.sleep(random.uniform(0, 0.02))
        leader = source.leader_node
        await leader.stop()
        leader.start()
        await asyncio.sleep(5)
    await bind(cluster, "amq.direct", "large", key="c")
    arrived = []
    while some := await small.values():
        arrived += some
        await asyncio.sleep(RETRY_S)
    assert await outcomes(source, after_s=0) == dict(kept=len(records))
    assert arrived == [one.value for one in records if one.subject == "a"]
    assert sorted(await large.values(), key=int) == numbers(len(records))
