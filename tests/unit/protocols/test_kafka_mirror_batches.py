"""Converts fetched Kafka batches, applies them to a partition, and reads them back."""

from itertools import pairwise
from random import Random
from types import SimpleNamespace

import pytest
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from node.api.mirrors.log_sink import PartitionSink
from node.base.records.compression import decompressed
from node.base.work.steps import completed
from node.partition.cleanup.holes import HOLES_MAX
from node.partition.commands import Appended
from node.partition.machine import PartitionMachine
from node.protocols.kafka.batches import batch_format as form
from node.protocols.kafka.batches.batch_encoder import encode_steps
from node.protocols.kafka.errors import KafkaRefused
from node.protocols.sources.kafka.batches import BatchConverter
from node.store.replica import codec
from node.v1.wire_pb2 import Delivery
from tests.kafka.parity.batches import TIME_MS, altered, records_in

NOW_MS = TIME_MS + 3_600_000


def fetched(offsets, compression=0, producer=-1, time_ms=TIME_MS, size=1):
    builder = DefaultRecordBatchBuilder(2, compression, producer >= 0, producer, 0, 0, 2**30)
    for offset in offsets:
        builder.append(offset - offsets[0], time_ms, b"%d" % offset, b"v" * size, [("h", None)])
    return altered(bytes(builder.build()), base_offset=offsets[0])


def marker(offset, producer):
    attributes = form.CONTROL | form.TRANSACTIONAL
    return form.framed(offset, form.KafkaBatchHeader(attributes, 0, 0, 0, producer, 0), b"")


class Copy:
    def __init__(self):
        self.machine, self.records, self.appends = PartitionMachine(19), [], []
        run = SimpleNamespace(context=SimpleNamespace(now_ms=lambda: NOW_MS))
        self._sink = PartitionSink(run, None, 0)

    def receive(self, data, aborted=()):
        converter = BatchConverter(self.machine.next_offset)
        listed = [SimpleNamespace(first_offset=first, producer_id=one) for first, one in aborted]
        completed(converter.steps(data, listed))
        completed(converter.flush())
        for _, batch in converter.batches:
            append = codec.decode(codec.encode(completed(self._sink.append(batch))))
            reply, _ = self.machine.apply(self.machine.applied_index + 1, 1, append)
            assert isinstance(reply, Appended)
            self.appends.append(reply)
            if append.batch:
                stored = decompressed(bytes(append.batch))
                delivery = Delivery(
                    batch=stored, base_offset=batch.base_offset, next_offset=batch.next_offset
                )
                self.records += records_in(b"".join(encode_steps(delivery)))

    def check(self, offsets, end):
        assert [(one.offset, one.key) for one in self.records] == [(n, b"%d" % n) for n in offsets]
        restored = self.machine.restored(self.machine.applied_index, self.machine.whole_state())
        assert (restored.next_offset, restored.count_records()) == (end, len(offsets))
        assert all(restored.live_offset(offset) == offset for offset in offsets[::7])


@pytest.mark.longer
def test_more_transactions_than_a_partition_has_holes():
    data, aborted, committed = [], [], []
    for first in range(0, 2 * (HOLES_MAX + 100), 2):
        data += fetched([first], producer=7), marker(first + 1, 7)
        aborted.append((first, 7)) if first % 1_000 == 0 else committed.append(first)
    copy = Copy()
    copy.receive(b"".join(data), aborted)
    copy.check(committed, len(data))
    assert len(copy.appends) < 10


@pytest.mark.parametrize("seed", range(5))
def test_compacted_batches_keep_their_offsets(seed):
    rng, offsets = Random(seed), [0]
    for _ in range(300):
        offsets.append(offsets[-1] + rng.choice([1] * 40 + [2, 9, 16_383, 16_385, 5_000_000]))
    cuts = [0, *sorted(rng.sample(range(1, 300), 20)), 301]
    parts = [offsets[first:end] for first, end in pairwise(cuts)]
    batches = [fetched(part, rng.choice([0, 1, 4]), size=rng.choice([1, 20_000])) for part in parts]
    copy = Copy()
    copy.receive(b"".join(batches[:9]) + batches[9][:70])
    copy.receive(b"".join(batches[8:]))  # The source may begin with offsets that are known.
    copy.check(offsets, offsets[-1] + 1)


@pytest.mark.longer
def test_a_batch_above_the_limits_is_divided():
    copy = Copy()
    copy.receive(fetched(range(20), compression=4, size=1 << 20))
    copy.check(range(20), 20)


def test_append_times_follow_the_timestamps_but_never_the_future():
    copy = Copy()
    times_ms = TIME_MS, TIME_MS + 5_000, NOW_MS + 99_000
    copy.receive(b"".join(fetched([n], time_ms=time_ms) for n, time_ms in enumerate(times_ms)))
    assert [one.append_time_ms for one in copy.appends] == [TIME_MS, TIME_MS + 5_000, NOW_MS]
    assert tuple(one.timestamp for one in copy.records) == times_ms


def test_a_damaged_batch_is_refused():
    with pytest.raises(KafkaRefused, match="checksum"):
        Copy().receive(fetched([0])[:-1] + b"x")


def test_merged_batches_keep_the_append_times_of_their_source():
    def stamped(offsets, time_ms, compression=0):
        attributes = form.LOG_APPEND_TIME | compression
        return altered(fetched(offsets, compression), attributes=attributes, max_timestamp=time_ms)

    late_ms = TIME_MS + 5
    data = [fetched([0]), stamped([1, 2], late_ms), marker(3, 7), stamped([4], late_ms + 1)]
    data += [stamped([5, 7], late_ms + 2, compression=1), fetched([8])]
    copy = Copy()
    copy.receive(b"".join(data))
    copy.check([0, 1, 2, 4, 5, 7, 8], 9)
    assert len(copy.appends) == 4
    times = [(one.timestamp_type, one.timestamp - TIME_MS) for one in copy.records]
    assert times == [(0, 0), (1, 5), (1, 5), (1, 6), (1, 7), (1, 7), (0, 0)]
