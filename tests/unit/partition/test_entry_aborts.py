"""Compares the ids and repeats of entries in random transactions with a simple model."""

from __future__ import annotations

from dataclasses import replace
from itertools import count
from random import Random

import pytest

from cluster import features
from node.log.redis_streams.batch import IdOrFailure, added_of
from node.partition.cleanup.compacted import CHUNK_OFFSETS
from node.partition.commands import EndTransaction, SetMachineVersion, TransactionRef, Trim
from node.partition.redis_streams.aborts import entries_added
from node.partition.redis_streams.ids import AddOutcome, IdMode, pack_id
from node.v1 import entries_pb2 as pb
from tests.unit.partition.test_transactional_records import NOW, A, Partition, batch


class Stream(Partition):
    def __init__(self, version: int = features.MACHINE_VERSION) -> None:
        super().__init__()
        self._numbers = count(1)
        self.apply(SetMachineVersion(NOW, version))

    def add(self, ref: TransactionRef | None, mode: IdMode, name: int) -> IdOrFailure:
        """Adds one entry, whose explicit or idempotent id derives from `name`."""
        operands = pack_id(name << 64) * (2 if mode is IdMode.IDEMPOTENT else 1)
        add = pb.EntryAdditions(modes=bytes([mode]), operands=operands, reports_undecided=True)
        change = pb.EntryChange(writer=1, number=next(self._numbers), add=add)
        append = batch(ref or A, change.number, entries=change.SerializeToString())
        reply = self.apply(append if ref else replace(append, producer=None, transaction=None))
        return added_of(pb.EntryResult.FromString(reply.result))[0]


@pytest.mark.parametrize("mode", [IdMode.EXPLICIT, IdMode.IDEMPOTENT])
@pytest.mark.parametrize("seed", range(3))
def test_only_an_entry_that_will_stay_refuses_another(mode: IdMode, seed: int) -> None:
    random, stream = Random(seed), Stream()
    refs = [TransactionRef(producer, 1, 900) for producer in (1, 2, 3)]
    stored: list[tuple[TransactionRef | None, int, int]] = []  # open transaction, name, id
    for step in range(120):
        ref = random.choice([None, *refs, *refs])
        if ref and random.random() < 0.4:
            commits = random.random() < 0.4
            stream.apply(EndTransaction(NOW, ref, commits))
            kept = (row for row in stored if commits or row[0] != ref)
            stored = [(None if owner == ref else owner, *rest) for owner, *rest in kept]
            refs[refs.index(ref)] = replace(ref, number=ref.number + 1)
            continue
        name, is_explicit = step // 6 + random.randint(1, 4), mode is IdMode.EXPLICIT
        rivals = [row for row in stored if (row[1] >= name if is_explicit else row[1] == name)]
        lasting = [row for row in rivals if row[0] in (None, ref)]
        outcome = stream.add(ref, mode, name)
        if lasting:
            assert outcome == (AddOutcome.TOO_SMALL if is_explicit else lasting[0][2])
        elif rivals:
            assert outcome is AddOutcome.UNDECIDED
        else:
            assert outcome > max((row[2] for row in stored), default=AddOutcome.UNDECIDED)
            stored.append((ref, name, outcome))
        assert entries_added(stream.machine) == len(stream.visible())


@pytest.mark.parametrize("version", [15, features.UNDONE_ENTRIES])
def test_a_trim_does_not_revive_an_aborted_idempotent_entry(version: int) -> None:
    stream = Stream(version)
    aborted = stream.add(A, IdMode.IDEMPOTENT, 1)
    stream.apply(EndTransaction(NOW, A, False))
    stream.apply(SetMachineVersion(NOW, features.UNDONE_ENTRIES))
    stream.apply(replace(batch(A, count=CHUNK_OFFSETS), producer=None, transaction=None))
    stream.apply(Trim(NOW, CHUNK_OFFSETS + 1))
    assert stream.add(None, IdMode.IDEMPOTENT, 1) > aborted
    assert stream.machine.count_records() == 1


def test_older_logs_replay_with_the_ids_that_aborts_used_up() -> None:
    stream = Stream(15)
    assert stream.add(A, IdMode.EXPLICIT, 5) == 5 << 64
    assert stream.add(None, IdMode.EXPLICIT, 5) is AddOutcome.TOO_SMALL
    stream.apply(EndTransaction(NOW, A, False))
    assert stream.add(None, IdMode.EXPLICIT, 5) is AddOutcome.TOO_SMALL
