"""Counts the records that new selectors read from a backlog, on both kinds of queue."""

import asyncio

import pytest

from node.delivery.queue.targeting import equality_index, scan
from node.messaging.queues.transient import targeted
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.loop import run_simulation
from tests.unit.delivery.targeting_harness import TargetedQueue
from tests.unit.messaging.queues.test_memory_queue import RecordingHost
from tests.unit.messaging.queues.test_spilling import disk_is_idle, without_memory
from tests.unit.messaging.queues.test_targeted import attached

BACKLOG = 5_000  # more than one block


def reply(number):
    headers = {"correlation-id": f"c{number}", "kind": "reply", "n": str(number)}
    return Record(
        value=b"%d" % number,
        headers=[Header(name=name, value=text.encode()) for name, text in headers.items()],
    )


@pytest.fixture
def reads(monkeypatch):
    """Has an item for each record that a selector has looked at."""
    counted, lookup = [], scan.selector_lookup
    for module in (scan, targeted):
        monkeypatch.setattr(module, "selector_lookup", lambda *a: counted.append(0) or lookup(*a))
    return counted


def with_backlog(folder, count=BACKLOG, batch=1_000):
    queue = TargetedQueue(folder)
    for first in range(0, count, batch):
        queue.produce(map(reply, range(first, first + batch)))
    return queue


async def request(queue, selector):
    queue.join(selector, selector)
    offsets = (await queue.serve(**{selector: 100})).get(selector, [])
    await queue.step({}, ack=offsets)
    queue.leave(selector)
    return offsets


def index_of(queue):
    return queue.scheduler.targeting._lanes.available.equalities


@pytest.mark.parametrize(
    "form",
    [
        "JMSCorrelationID = 'c{}'",
        "kind = 'reply' AND n > 0 AND {} = n",
        "JMSCorrelationID IN ('c{}', " + ", ".join(f"'other {n}'" for n in range(20)) + ")",
    ],
    ids=["equality", "conjunct", "list"],
)
async def test_only_the_first_selector_reads_the_backlog(tmp_path, reads, form):
    queue = with_backlog(tmp_path)
    assert await request(queue, form.format(7)) == [7]
    assert len(reads) == BACKLOG
    for number in (4_999, 3, 4_096):
        reads.clear()
        assert await request(queue, form.format(number)) == [number]
        assert len(reads) == 1
    reads.clear()
    assert await request(queue, form.format(9_999)) == []
    assert not reads
    queue.produce([reply(BACKLOG), reply(BACKLOG + 1)])
    assert await request(queue, form.format(BACKLOG + 1)) == [BACKLOG + 1]
    assert await request(queue, form.format(BACKLOG)) == [BACKLOG]
    assert len(reads) == 3


async def test_selectors_that_begin_together_share_one_search(tmp_path, reads):
    queue = with_backlog(tmp_path)
    wanted = {f"s{number}": [number] for number in range(0, BACKLOG, 250)}
    for name, (number,) in wanted.items():
        queue.join(name, f"n = {number}")
    assert await queue.serve(**dict.fromkeys(wanted, 1)) == wanted
    assert len(reads) <= BACKLOG + 2 * len(wanted)


async def test_a_record_that_was_held_or_delayed_during_the_search_is_found(tmp_path):
    queue = with_backlog(tmp_path, 100, batch=10)
    late = reply(100)
    late.delay_ms = 1_000
    queue.produce([late])
    queue.join("any")
    assert await queue.serve(any=1) == {"any": [0]}
    for number in (50, 51):
        assert await request(queue, f"n = {number}") == [number]
    queue.leave("any")
    queue.now_ms += 2_000
    assert [await request(queue, f"n = {number}") for number in (0, 100)] == [[0], [100]]


async def test_the_index_holds_only_what_equalities_need(tmp_path):
    queue = with_backlog(tmp_path, 1_000)
    assert await request(queue, "n > 998") == [999]
    assert index_of(queue).size_bytes == 0
    for number in range(12):
        assert await request(queue, f"header{number} = 1") == []
    assert len(index_of(queue).columns) == equality_index.IDENTIFIERS_MAX
    queue.join("any")
    await queue.step({}, ack=(await queue.serve(any=1_000))["any"])
    await queue.serve()
    assert index_of(queue).size_bytes == 0


async def test_records_beyond_a_full_index_are_evaluated(tmp_path, reads, monkeypatch):
    monkeypatch.setattr(equality_index, "BYTES_MAX", 4_000)
    queue = with_backlog(tmp_path, 1_000)
    assert await request(queue, "n = 999") == [999]
    reads.clear()
    assert await request(queue, "n = 998") == [998]
    assert (index_of(queue).size_bytes, len(reads)) == (4_000, 499)


@pytest.mark.parametrize("memory_bytes", [1 << 30, 0], ids=["in memory", "spilled"])
def test_an_exclusive_queue_reads_its_backlog_once(reads, memory_bytes):
    async def take(queue, number):
        receiver = await attached(queue, f"JMSCorrelationID = 'c{number}'")
        await asyncio.sleep(10)
        values = [int(message.record.value) for message in receiver.messages]
        receiver.settle()
        queue.detach(receiver)
        return values

    async def scenario(_random):
        host = RecordingHost()
        without_memory(host, memory_bytes)
        queue = host.queue()
        for number in range(BACKLOG):
            queue.intake.put(reply(number).SerializeToString())
        await disk_is_idle(host)
        assert await take(queue, 7) == [7]
        reads.clear()
        queue.intake.put(reply(BACKLOG).SerializeToString())
        for number in (BACKLOG, 4_999, 3, 4_095):
            assert await take(queue, number) == [number]
        assert len(reads) == 4
        await host.tasks.join()

    run_simulation(scenario, seed=1)
