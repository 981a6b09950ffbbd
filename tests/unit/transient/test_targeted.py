"""Tests selectors and message groups on a queue whose messages are in memory or spilled."""

import asyncio
from random import Random

import pytest

from node.consume.push.source import ConsumerOptions, Disposition
from node.queues.transient import spill
from tests.simulation.loop import run_simulation
from tests.simulation.transient.harness import RecordingReceiver
from tests.tiers import tiered
from tests.unit.consume.test_targeting import BLUE, RED, colored
from tests.unit.transient.test_memory_queue import RecordingHost, hosted
from tests.unit.transient.test_spilling import disk_is_idle, is_empty, without_memory


async def attached(queue, selector="", **options):
    receiver = RecordingReceiver(**options)
    receiver.queue = queue
    await queue.attach(receiver, is_exclusive=False, options=ConsumerOptions(selector))
    queue.wake(receiver)
    return receiver


@hosted
async def test_a_search_yields_and_leaves_spilled_messages_in_their_runs(host):
    without_memory(host, 1 << 20)
    queue, blue = host.queue(), colored("blue").SerializeToString()
    for _ in range(20_000):
        queue.put(blue)
    queue.put(colored("red").SerializeToString())
    await disk_is_idle(host)
    entries = queue._ready.entry_count
    receiver = await attached(queue, RED)
    assert not receiver.messages
    await asyncio.sleep(10)
    assert (len(receiver.messages), queue.message_count) == (1, 20_000)
    assert queue._ready.entry_count == entries + 1 < 10_000


@pytest.mark.parametrize("seed", tiered(range(60), longer=4))
def test_no_message_is_misdelivered_overtaken_or_stranded(seed, monkeypatch):
    monkeypatch.setattr(spill, "PAGE_BYTES", 2_000)
    monkeypatch.setattr(spill, "CACHED_BYTES_MAX", 4_000)

    async def scenario(_random):
        random, host = Random(seed), RecordingHost()
        without_memory(host, random.choice([0, 3_000, 1 << 20]))
        queue = host.queue(message_groups=seed % 2 > 0, length_bytes_max=1 << 30)
        records, waiting, holders, receivers = [], set(), {}, {}

        def group_of(number):
            return records[number].key if seed % 2 else b""

        def selects(receiver, number):
            color = records[number].headers[0].value.decode()
            return receivers[receiver] in ("", f"color = '{color}'")

        class Checking(RecordingReceiver):
            def deliver(self, message):
                super().deliver(message)
                number = int(message.record.value)
                rivals = [n for n in waiting if group_of(n) == group_of(number)]
                assert number == min(n for n in rivals if selects(self, n))
                if key := group_of(number):
                    assert {one for n, one in holders.items() if group_of(n) == key} <= {self}
                waiting.remove(number)
                holders[number] = self

        async def join(selector, prefetch):
            receiver = Checking(prefetch=prefetch)
            receiver.queue, receivers[receiver] = queue, selector
            await queue.attach(receiver, is_exclusive=False, options=ConsumerOptions(selector))
            queue.wake(receiver)
            return receiver

        def settle(receiver, disposition):
            for number in [n for n, one in holders.items() if one is receiver]:
                del holders[number]
                if disposition is Disposition.REQUEUE:
                    waiting.add(number)
            receiver.settle(disposition)

        def leave(receiver):
            queue.detach(receiver)
            settle(receiver, Disposition.REQUEUE)
            del receivers[receiver]

        for _ in range(400):
            if (draw := random.random()) < 0.65:
                color, key = random.choice(["red", "blue"]), random.choice([None, b"a", b"b", b"c"])
                closes = random.random() < 0.2
                record = colored(color, closes=closes, key=key, value=b"%d" % len(records))
                waiting.add(len(records))
                records.append(record)
                assert queue.put(record.SerializeToString()) is None
            elif draw < 0.7 and len(receivers) < 4:
                await join(random.choice(["", RED, RED, BLUE]), random.choice([1, 3]))
            elif draw < 0.73 and receivers:
                leave(random.choice(list(receivers)))
            elif receivers:
                dispositions = [Disposition.ACKNOWLEDGE] * 3 + [Disposition.REQUEUE]
                settle(random.choice(list(receivers)), random.choice(dispositions))
            await asyncio.sleep(random.choice([0, 0.1]))
            assert queue.message_count == len(waiting)
            assert queue._ready.body_bytes == sum(len(records[n].value) for n in waiting)
        for receiver in list(receivers):
            leave(receiver)
        for selector in (BLUE, RED):
            receiver = await join(selector, 1_000)
            await asyncio.sleep(10)
            settle(receiver, Disposition.ACKNOWLEDGE)
            leave(receiver)
        await host.tasks.join()
        assert not waiting
        assert is_empty(host)

    run_simulation(scenario, seed=seed)
