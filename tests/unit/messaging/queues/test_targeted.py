"""Tests selectors and message groups on a queue whose messages are in memory or spilled."""

import asyncio

import pytest

from node.delivery.push.source import ConsumerOptions, Disposition
from node.messaging.queues.transient import spill
from tests.simulation.loop import run_simulation
from tests.simulation.transient.harness import RecordingReceiver
from tests.tiers import tiered
from tests.unit.delivery.targeting_harness import BLUE, RED, colored
from tests.unit.messaging.queues.test_memory_queue import RecordingHost, hosted
from tests.unit.messaging.queues.test_spilling import disk_is_idle, is_empty, without_memory


async def attached(queue, selector="", **options):
    receiver = RecordingReceiver(**options)
    receiver.queue = queue
    await queue.attach(receiver, is_exclusive=False, options=ConsumerOptions(selector))
    queue.wake(receiver)
    return receiver


@pytest.mark.longer
@hosted
async def test_a_search_yields_and_leaves_spilled_messages_in_their_runs(host):
    without_memory(host, 1 << 20)
    queue, blue = host.queue(), colored("blue").SerializeToString()
    for _ in range(20_000):
        queue.intake.put(blue)
    queue.intake.put(colored("red").SerializeToString())
    await disk_is_idle(host)
    entries = queue._dispatcher.ready.entry_count
    receiver = await attached(queue, RED)
    assert not receiver.messages
    await asyncio.sleep(10)
    assert (len(receiver.messages), queue.message_count) == (1, 20_000)
    assert queue._dispatcher.ready.entry_count == entries + 1 < 10_000


@hosted
async def test_a_new_group_goes_to_the_consumer_that_owns_the_fewest(host):
    async def put(keys):
        for key in keys:
            queue.intake.put(colored("red", key=b"%d" % key).SerializeToString())
        await asyncio.sleep(1)

    queue = host.queue(message_groups=True)
    old = await attached(queue, RED)
    await put(range(5))
    new = await attached(queue, RED)
    await put(range(5, 12))
    assert (len(old.messages), len(new.messages)) == (6, 6)


class Model:
    """Knows which messages wait and who holds the others, by their numbers."""

    def __init__(self, queue):
        self.queue = queue
        self.records, self.waiting, self.holders, self.receivers = [], set(), {}, []

    def group_of(self, number):
        return self.records[number].key if self.queue.config.message_groups else b""

    def put(self, color, **fields):
        record = colored(color, value=b"%d" % len(self.records), **fields)
        self.waiting.add(len(self.records))
        self.records.append(record)
        assert self.queue.intake.put(record.SerializeToString()) is None

    async def join(self, selector, prefetch):
        receiver = CheckingReceiver(self, selector, prefetch)
        self.receivers.append(receiver)
        await self.queue.attach(receiver, is_exclusive=False, options=ConsumerOptions(selector))
        self.queue.wake(receiver)
        return receiver


class CheckingReceiver(RecordingReceiver):
    def __init__(self, model, selector, prefetch):
        super().__init__(prefetch=prefetch)
        self.model, self.queue, self.selector = model, model.queue, selector

    def selects(self, number):
        color = self.model.records[number].headers[0].value.decode()
        return self.selector in ("", f"color = '{color}'")

    def deliver(self, message):
        super().deliver(message)
        model, number = self.model, int(message.record.value)
        key = model.group_of(number)
        assert number == min(
            n for n in model.waiting if model.group_of(n) == key and self.selects(n)
        )
        if key:
            assert {one for n, one in model.holders.items() if model.group_of(n) == key} <= {self}
        model.waiting.remove(number)
        model.holders[number] = self

    def settle(self, disposition=Disposition.ACKNOWLEDGE):
        for number in [n for n, one in self.model.holders.items() if one is self]:
            del self.model.holders[number]
            if disposition is Disposition.REQUEUE:
                self.model.waiting.add(number)
        super().settle(disposition)

    def leave(self):
        self.queue.detach(self)
        self.settle(Disposition.REQUEUE)
        self.model.receivers.remove(self)


@pytest.mark.parametrize("seed", tiered(range(60), longer=1))
def test_no_message_is_misdelivered_overtaken_or_stranded(seed, monkeypatch):
    monkeypatch.setattr(spill, "PAGE_BYTES", 2_000)
    monkeypatch.setattr(spill, "CACHED_BYTES_MAX", 4_000)

    async def scenario(random):
        host = RecordingHost()
        without_memory(host, random.choice([0, 3_000, 1 << 20]))
        queue = host.queue(message_groups=seed % 2 == 0, length_bytes_max=1 << 30)
        model = Model(queue)
        receivers = model.receivers
        for _ in range(400):
            if (draw := random.random()) < 0.65:
                color, key = random.choice(["red", "blue"]), random.choice([None, b"a", b"b", b"c"])
                model.put(color, key=key, closes=random.random() < 0.2)
            elif draw < 0.7 and len(receivers) < 4:
                await model.join(random.choice(["", RED, RED, BLUE]), random.choice([1, 3]))
            elif draw < 0.73 and receivers:
                random.choice(receivers).leave()
            elif receivers:
                dispositions = [Disposition.ACKNOWLEDGE] * 3 + [Disposition.REQUEUE]
                random.choice(receivers).settle(random.choice(dispositions))
            await asyncio.sleep(random.choice([0, 0.1]))
            assert queue.message_count == len(model.waiting)
            assert queue._dispatcher.ready.body_bytes == sum(len(b"%d" % n) for n in model.waiting)
        while receivers:
            receivers[0].leave()
        for selector in (BLUE, RED):
            receiver = await model.join(selector, 1_000)
            await asyncio.sleep(10)
            receiver.settle()
            receiver.leave()
        await host.tasks.join()
        assert not model.waiting
        assert is_empty(host)

    run_simulation(scenario, seed=seed)
