"""Compares an Append with several dedup ids with the commands that it replaces."""

from dataclasses import replace
from random import Random

import pytest

from node.partition.append_parts import parts_of
from node.partition.commands import (
    Append,
    Appended,
    AppendedInPart,
    Configure,
    DedupOverflow,
    FenceSlotMap,
    ProducerSequence,
    Settings,
    Stamp,
)
from node.partition.machine import PartitionMachine
from node.store.replica import codec
from tests.tiers import tiered


def apply(machine, command):
    return machine.apply(machine.applied_index + 1, 1, codec.decode(codec.encode(command)))


def per_record(parts):
    return [
        (answer.base_offset + n, answer.append_time_ms, answer.duplicate)
        if isinstance(answer, Appended)
        else answer.reason
        for count, answer in parts
        for n in range(count)
    ]


def restarted(machine):
    machine.mark_all_changed()
    segments = [(name, data) for name, data in machine.freeze().changed_segments() if data]
    return PartitionMachine.restored(machine.applied_index, segments)


@pytest.mark.longer
@pytest.mark.parametrize("overflow", DedupOverflow)
@pytest.mark.parametrize("seed", tiered(range(4)))
def test_each_record_gets_the_answer_of_a_command_of_its_own(overflow, seed):
    random, shared, single = Random(seed), PartitionMachine(10), PartitionMachine(9)
    settings = Settings(1, random.choice([30, 1_500]), overflow, dedup_window_ms=2_000)
    for machine in (shared, single):
        apply(machine, Configure(Stamp(0, 0), settings))
    sent, fresh = [], 0
    for number in range(200):
        stamp, count = Stamp(number * 20, number * 20), random.randint(2, 50)
        ids, fresh = [b"%d" % (fresh + n) for n in range(count)], fresh + count
        for place in random.sample(range(count), random.choice([0, 0, 1, count // 2])):
            ids[place] = random.choice([b"", ids[0], b"%d" % random.randrange(fresh)])
        append = Append(stamp, b"batch", count, dedup_ids=tuple(ids))
        if random.random() < 0.3:
            known = single.producers.get(1)
            append.producer = ProducerSequence(1, 1, known.next_sequence if known else 0)
        append.partition_epoch = random.choice([0, 0, 0, 1])
        if sent and random.random() < 0.2:
            append = replace(random.choice(sent[-3:]), stamp=stamp)
        sent.append(append)
        reply, effects = apply(shared, append)
        parts = reply.parts if isinstance(reply, AppendedInPart) else [(reply.record_count, reply)]
        expected = per_record(
            (part.record_count, apply(single, part)[0]) for part in parts_of(append)
        )
        assert per_record(parts) == expected
        stored = [isinstance(one, tuple) and not one[2] for one in expected]
        assert [[not e.skipped >> n & 1 for n in range(len(stored))] for e in effects] == (
            [stored] if any(stored) else []
        )
        if number == 150:
            shared = restarted(shared)
            for machine in (shared, single):
                apply(machine, FenceSlotMap(stamp, 2))
    assert shared.next_offset == single.next_offset > 0
