"""Checks native transactions on a healthy cluster."""

import asyncio

import pytest

from node.partition.coordinator import rows
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import transactions_pb2 as pb
from tests.simulation.api.adapters import ANYONE, with_api
from tests.simulation.api.secured import refused
from tests.simulation.coordinator.harness import (
    ABORT,
    ABORTED,
    COMMIT,
    COMMITTED,
    OPEN,
    Client,
    aborted,
    ack,
    at_rest,
    internal_topic,
    machines,
    records,
    step,
)


@pytest.mark.longer
@with_api(nodes=1)
async def test_records_acknowledgements_and_positions_commit_together(cluster):
    client = Client(cluster)
    await client.topics("in", queue="workers", stream="readers")
    await client.topics("a", "b", partitions=3)
    assert await client.run(records("in", b"job"), end=COMMIT) == COMMITTED
    receipt = (await client.pull("in", "workers"))[b"job"]
    position = messaging.CommitRequest(
        topic="in", subscription="readers", positions=[{"position": 1}]
    )
    keys = [b"%d" % n for n in range(9)]
    first = step(records("a", *keys, keyed=True), number=2, acks=[ack(receipt)])
    assert (await client.send(first)).state == (await client.send(first)).state == OPEN
    assert await client.values("a") == []
    last = step(records("b", b"x", partition=2), number=2, step=1, positions=[position], end=COMMIT)
    for request in last, last, first:
        assert (await client.send(request)).state == COMMITTED
    assert sorted(await client.values("a")) == keys
    assert await client.values("b") == [b"x"]
    asked = messaging.GetPositionsRequest(topic="in", subscription="readers")
    assert (await client.api.get_positions(asked, ANYONE)).positions[0].position == 1
    assert await client.pull("in", "workers", wait_ms=60_000) == {}
    assert await client.run(number=2, end=ABORT) == COMMITTED
    with refused("TRANSACTION_NOT_OPEN"):
        await client.run(records("b", b"y"), number=2, step=2, end=COMMIT)
    counters = cluster.brokers()[0].counters
    assert (counters.transactions_begun, counters.transactions_committed) == (2, 2)


@with_api(nodes=1)
async def test_every_kind_of_abort_hides_the_records_and_names_its_cause(cluster):
    client = Client(cluster)
    await client.topics("in", queue="workers")
    await client.topics("out", record_bytes_max=100)
    await client.run(records("in", b"job"), session="filler", end=COMMIT)
    receipt = (await client.pull("in", "workers", lease_ms=1_000))[b"job"]
    await client.run(records("out", b"1"), timeout_ms=1_000)
    await asyncio.sleep(2)
    assert not any(machine.transactions.open for machine in machines(cluster))
    with aborted("TRANSACTION_TIMED_OUT", "1000 ms"):
        await client.run(step=1, end=COMMIT)
    with aborted("LEASE_LOST"):
        await client.run(records("out", b"2"), number=2, acks=[ack(receipt)], end=COMMIT)
    with aborted("RECORD_TOO_LARGE"):
        await client.run(records("in", b"3"), records("out", bytes(200)), number=3, end=COMMIT)
    with aborted("BAD_REQUEST", "step 0 is missing"):
        await client.run(records("out", b"4"), number=4, step=1, end=COMMIT)
    assert await client.run(number=5, end=ABORT) == ABORTED
    with aborted("UNSPECIFIED", "its client aborted it"):
        await client.run(records("out", b"5"), number=5, end=COMMIT)
    name = (await client.send(step(records("out", b"6"), number=6))).transaction_id
    assert (await client.abort(transaction_id=name)).state == ABORTED
    with aborted("UNSPECIFIED", "an operator"):
        await client.run(number=6, step=1, end=COMMIT)
    await client.run(records("out", b"7"), number=7)
    assert await client.run(records("out", b"kept"), number=8, end=COMMIT) == COMMITTED
    for number in 9, 10:
        await client.run(number=number)
    with aborted("UNSPECIFIED", "another transaction"):
        await client.run(number=9, step=1, end=COMMIT)
    with refused("OUTCOME_UNKNOWN"):
        await client.run(number=7, step=1, end=COMMIT)
    assert await client.values("out") == [b"kept"]
    assert await client.values("in") == [b"job"]
    counters = cluster.brokers()[0].counters
    aborts = counters.aborted_transactions
    assert (sum(aborts.values()), aborts["TRANSACTION_TIMED_OUT"]) == (8, 1)


@with_api(nodes=1)
async def test_a_newer_producer_fences_the_older_one_but_not_its_commits(cluster):
    client = Client(cluster)
    await client.topics("a", "b")
    old = await client.open()
    done = step(records("a", b"1"), records("b", b"1"), producer=old, end=COMMIT)
    await client.send(done)
    await client.run(records("a", b"2"), producer=old, number=2)
    new = await client.open()
    assert (old.epoch, new.epoch, new.producer_id) == (0, 1, old.producer_id)
    assert await client.run(records("a", b"3"), producer=new, end=COMMIT) == COMMITTED
    assert (await client.send(done)).state == COMMITTED
    for number in 2, 3:
        with aborted("PRODUCER_FENCED"):
            await client.run(records("a", b"4"), producer=old, number=number, end=COMMIT)
    assert await client.values("a") == [b"1", b"3"]
    with refused("OPERATION_CONFLICT", "has committed"):
        await client.abort(transactional_id="app")


@with_api(nodes=1)
async def test_operators_see_transactions_but_clients_never_see_the_coordinators(cluster):
    client = Client(cluster)
    assert not (await client.listing()).transactions
    assert internal_topic(cluster) is None
    await client.topics("a", partitions=2)
    producers = [await client.open(name) for name in ("x", "y", "z")]
    await client.run(records("a", b"1", partition=1), producer=producers[1])
    await asyncio.sleep(5)
    unnamed = (await client.send(step())).transaction_id
    named, session = (await client.listing()).transactions
    assert (named.transactional_id, named.state, named.participant_count) == ("y", OPEN, 1)
    assert (session.transactional_id, session.transaction_id) == ("", unnamed)
    assert list((await client.listing(older_than_ms=4_000)).transactions) == [named]
    page = await client.listing(include_idle=True, page_size=2)
    rest = await client.listing(include_idle=True, page_token=page.next_page_token)
    listed = [one.transactional_id for one in (*page.transactions, *rest.transactions)]
    assert listed == ["x", "y", "z", ""]
    assert page.transactions[0].state == pb.TRANSACTION_STATE_EMPTY
    (participant,) = (await client.describe(transaction_id=named.transaction_id)).participants
    assert (participant.topic, participant.partition) == ("default/a", 1)
    view = await client.api.admin.describe_topic(admin.DescribeTopicRequest(name="a"), ANYONE)
    held = view.partitions[1]
    assert (held.stable_offset, held.latest_offset, held.open_transaction_count) == (0, 1, 1)
    assert held.open_transactions[0].transaction_id == named.transaction_id
    assert held.open_transactions[0].age_ms >= 5_000
    with refused("TRANSACTION_NOT_FOUND"):
        await client.describe(transactional_id="w")
    topics = await client.api.admin.list_topics(admin.ListTopicsRequest(), ANYONE)
    assert [topic.name for topic in topics.topics] == ["default/a"]
    name = internal_topic(cluster).name
    with refused("BAD_NAME"):
        await client.run(records(name, b"1"), session="other")
    with refused("BAD_CONFIG"):
        alter = admin.AlterTopicRequest(name=name, config={"partitions": 9})
        await client.api.admin.alter_topic(alter, ANYONE)
    with refused("OPERATION_CONFLICT"):
        await client.api.admin.delete_topic(admin.DeleteTopicRequest(name=name), ANYONE)
    described = await client.api.admin.describe_topic(admin.DescribeTopicRequest(name=name), ANYONE)
    assert len(described.partitions) == 8


@with_api(nodes=1)
async def test_invalid_steps_are_refused_before_anything_begins(cluster):
    client = Client(cluster)
    await client.topics("a")
    for reason, request in [
        ("BAD_REQUEST", step(session="")),
        ("BAD_REQUEST", step(session="x" * 65)),
        ("BAD_REQUEST", step(number=0)),
        ("BAD_REQUEST", step(timeout_ms=3_600_001)),
        ("BAD_REQUEST", step(end=7)),
        ("BAD_REQUEST", step(pb.TransactionRecords(topic="a"))),
        ("BAD_REQUEST", step(acks=[ack("torn")])),
        ("BAD_REQUEST", step(producer={"transactional_id": "x" * 256})),
        ("BAD_NAME", step(producer={"transactional_id": "x", "namespace": "~"})),
        ("BATCH_TOO_LARGE", step(acks=[ack(*["r"] * 20_001)])),
        ("TOPIC_NOT_FOUND", step(records("missing", b"1"))),
        ("PARTITION_NOT_FOUND", step(records("a", b"1", partition=1))),
    ]:
        with refused(reason):
            await client.send(request)
    assert internal_topic(cluster) is None


@pytest.mark.exhaustive
@with_api(nodes=1)
async def test_state_and_logs_do_not_grow_with_the_number_of_transactions(cluster):
    client = Client(cluster)
    await client.topics("a", "b")
    for number in range(1, 61):
        batches = records("a", b"1"), records("b", b"1")
        await client.run(*batches, session=f"s{number % 2}", number=number, end=COMMIT)
        await client.run(*batches, session="aborting", number=number)
        await client.run(session="aborting", number=number, end=ABORT)
    await at_rest(cluster)
    tables = [machine.coordinator for machine in machines(cluster)]
    assert sum(table.row_count for table in tables) == 3
    assert sum(len(table._free_ids) for table in tables) <= 3
    await asyncio.sleep(rows.SESSION_IDLE_MS / 1000 + 70)
    assert sum(table.row_count for table in tables) == 0
    logs = [cluster.leader(group_id).log for group_id in internal_topic(cluster).group_ids]
    busiest = max(logs, key=lambda log: log.last_index)
    assert busiest.last_index > 200
    assert busiest.first_index > 100
    with refused("OUTCOME_UNKNOWN"):
        await client.run(session="s0", number=60, step=1, end=COMMIT)
