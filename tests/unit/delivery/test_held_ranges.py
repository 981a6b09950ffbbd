"""Compares HeldRanges with a table of single offsets."""

from random import Random

from node.base.work.steps import completed
from node.delivery.queue.session.held_ranges import (
    Disposal,
    HeldRange,
    HeldRanges,
    OffsetSettlement,
)


def leases_of(runs):
    return [(n, run.lease_id) for run in runs for n in range(run.first, run.last + 1)]


def test_runs_behave_like_single_offsets():
    random, held, model, successes = Random(1), HeldRanges(), {}, 0
    for now in range(1, 1_000):
        first = random.randrange(30)
        run = HeldRange(first, first + random.randrange(8), now, until=now + 12)
        if random.random() < 0.8:
            held.add(run)
            model |= leases_of([run])
        else:
            held.restore(run)
            model |= () if model.keys() & dict(leases_of([run])) else leases_of([run])
        held.expire(now)
        model = {offset: lease for offset, lease in model.items() if lease + 12 > now}
        a, b, c, d = sorted(random.sample(range(first, first + 8), 4))
        kind = random.choice([Disposal.ACCEPT, Disposal.SKIP])
        named = [*range(a, b + 1), *range(c, d + 1)]
        taken = completed(held.take([OffsetSettlement(a, b, kind), OffsetSettlement(c, d, kind)]))
        if kind is Disposal.SKIP or model.keys() >= set(named):
            expected = [(offset, model.pop(offset)) for offset in named if offset in model]
            assert leases_of(one for one, _ in taken) == expected
            successes += kind is Disposal.ACCEPT
        else:
            assert taken is None
        assert leases_of(held) == sorted(model.items())
    assert successes > 50
