"""Tests `quorumq dlq` on settled dead letters and on retry cycles, in a simulated cluster."""

import asyncio

import click
import pytest

from node.cli.framework import impacts
from node.cli.messages import dlq
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.admin_pb2 import RedriveRequest
from quorumq.v1.policies_pb2 import PolicyImpact
from tests.conformance.delivery_backends import with_backend
from tests.simulation.admin.test_routed_letter_monitoring import trace
from tests.simulation.api.adapters import ANYONE, api_of, stored, with_api
from tests.simulation.api.declared import Declared, declared, numbers
from tests.simulation.api.letters import counted, create, into, reject
from tests.simulation.consume.redrive_harness import redrive


async def given_up(cluster, count):
    """Returns a dead-letter queue that keeps its settled records."""
    await create(cluster, "dead", partitions=1)
    await create(cluster, "q", partitions=1, queue={"dead_letter_topic": "dead"})
    source = Declared(cluster, "q")
    await source.publish(*numbers(count))
    await reject(source, count)
    await asyncio.sleep(1)
    return Declared(cluster, "dead")


@pytest.mark.longer
@with_api(nodes=1)
async def test_a_purge_deletes_settled_letters_and_an_empty_result_is_explained(cluster):
    dead = await given_up(cluster, 5)
    await dead.settle(await dead.get(3), ack={})
    partial = await redrive(cluster, max_records=1)
    assert (partial.steps_done, partial.progress) == (1, "")
    assert (await redrive(cluster, discard=True, dry_run=True)).steps_done == 4
    assert (await redrive(cluster, discard=True, subscription="queue")).steps_done == 1
    nothing = await redrive(cluster)
    assert (nothing.state, nothing.steps_done) == (pb.OPERATION_STATE_SUCCEEDED, 0)
    assert nothing.progress.startswith("Nothing was moved, because no unsettled")
    assert (await redrive(cluster, discard=True)).steps_done == 3
    await asyncio.sleep(1)
    assert not await stored(api_of(cluster), "dead")
    assert (await redrive(cluster, discard=True)).progress.startswith("Nothing was deleted")


@pytest.mark.longer
@with_api(nodes=1)
async def test_the_count_of_several_queues_is_what_a_redrive_returns(cluster):
    await create(cluster, "dead", "first", partitions=1)
    config = {"kind": pb.SUBSCRIPTION_KIND_QUEUE}
    request = pb.CreateSubscriptionRequest(topic="dead", name="second", config=config)
    await api_of(cluster).admin.create_subscription(request, ANYONE)
    await create(cluster, "q", partitions=1, queue={"dead_letter_topic": "dead"})
    source = Declared(cluster, "q")
    await source.publish(*numbers(6))
    await reject(source, 6)
    await asyncio.sleep(1)
    for name, offsets in (("first", (0, 1, 2)), ("second", (0, 4, 5))):
        records = [{"partition": 0, "offset": offset} for offset in offsets]
        request = pb.CancelRecordsRequest(topic="dead", subscription=name, records=records)
        await api_of(cluster).admin.cancel_records(request, ANYONE)
    await asyncio.sleep(6)
    assert await counted(cluster) == 5
    assert (await redrive(cluster)).steps_done == 5
    await asyncio.sleep(6)
    assert await counted(cluster) == 0


@with_api(nodes=1)
async def test_a_trace_names_dead_lettering_when_the_letter_is_deleted_too(cluster):
    dead, source = await declared(cluster, "dead"), await declared(cluster, **into("dead"))
    await source.publish(b"job")
    await reject(source, 1)
    await dead.settle(await dead.get(wait_ms=1_000), ack={})
    for queue in (source, dead):
        machine = cluster.leader(queue.group_id).store.machine
        await cluster.until(lambda machine=machine: machine.first_offset, "the trim")
    (found,) = (await trace(cluster, "q", 0, 0)).traces
    assert "dead-lettered" in found.notes[1]
    assert (
        "dead-lettered after a consumer rejected it"
        in found.subscriptions[0].deliveries[0].notes[0]
    )


def test_only_the_queues_of_a_retry_cycle_cause_a_warning(capsys):
    async def scenario(backend):
        async with await backend.connect() as client:
            declare = client.routing.declare_queue
            await declare("work", **into("retry"))
            await declare("retry", message_ttl_ms=100, **into("work"))
            await declare("dead")
            await declare("plain", **into("dead"))
            await client.routing.publish("", b"job", routing_key="retry")
            await asyncio.sleep(6)
            names = ("work", "retry", "dead", "missing", "no name")
            warned = [name for name in names if await dlq._warn_of_delays(client, name)]
            assert warned == ["work", "retry"]

    with_backend.run(scenario, nodes=1)
    assert "work is a delay queue or is fed by one" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("discard", "is_delayed", "is_terminal", "question"),
    [
        (False, True, True, "Redrive dead letters of work, which may be live messages?"),
        (
            True,
            True,
            True,
            "This deletes no messages. Delete dead letters of work, which may be live messages?",
        ),
        (True, False, True, "This deletes no messages. Delete dead letters of work?"),
        (False, False, True, None),
        (False, True, False, None),
    ],
)
def test_confirmations(monkeypatch, discard, is_delayed, is_terminal, question):
    asked = []
    monkeypatch.setattr("sys.stdin.isatty", lambda: is_terminal)
    monkeypatch.setattr(click, "confirm", lambda text, **_: asked.append(text))
    monkeypatch.setattr(impacts, "run", lambda _work: [PolicyImpact()])
    request = RedriveRequest(discard=discard)
    dlq._confirm_move(request, "work", is_delayed=is_delayed, is_divided=False, yes=False)
    assert asked == ([question] if question else [])
