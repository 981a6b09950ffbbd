"""The Python reader against simulated brokers: its start, its end and its positions."""

from __future__ import annotations

import asyncio

import pytest

import quorumq
from quorumq import errors
from quorumq.v1 import admin_pb2
from tests.conformance.delivery_backends import with_client
from tests.tiers import tiered


@with_client(until_s=600).extend
async def as_client(_cluster, client):
    yield client


async def _fill(client: quorumq.Client, counts: list[int], *, compression=None) -> None:
    """Creates a topic with `counts` records by partition, in batches of ten a second apart."""
    await client.admin.create_topic("t", partitions=len(counts))
    async with client.producer("t", compression=compression) as producer:
        for partition, count in enumerate(counts):
            for number in range(count):
                producer.send(b"%d" % number, key=b"k", partition=partition)
                if number % 10 == 9:
                    await producer.flush()
                    await asyncio.sleep(1)


def _values(records: list[quorumq.Record]) -> list[int]:
    return [int(record.value or b"") for record in records]


async def _read(client: quorumq.Client, **options: object) -> list[quorumq.Record]:
    reader = client.reader("t", follow=False, **options)  # type: ignore[arg-type]
    async with reader:
        return [record async for record in reader]


@pytest.mark.longer
@pytest.mark.parametrize("compression", tiered(["zstd", None]))
@as_client
async def test_all_that_is_there_each_once_in_order(client, *, compression):
    await _fill(client, [95, 0, 40], compression=compression)
    read = await _read(client)
    assert _values([r for r in read if r.partition == 0]) == list(range(95))
    assert _values([r for r in read if r.partition == 2]) == list(range(40))
    assert [r.offset for r in read if r.partition == 0] == list(range(95))
    assert len(read) == 135
    assert read[0].key == b"k"
    assert read[0].topic == "t"


@as_client
async def test_following_gives_what_is_stored_later(client: quorumq.Client) -> None:
    await _fill(client, [3, 3])
    async with client.reader("t") as reader, client.producer("t") as producer:
        first = [await anext(reader) for _ in range(6)]
        assert len(first) == 6
        for number in range(10):
            await producer.send_and_wait(b"%d" % number, partition=number % 2)
            assert int((await anext(reader)).value or b"") == number


# --------------------------------------------------------------------------- beginning and end


@pytest.mark.longer
@as_client
async def test_where_to_begin(client: quorumq.Client) -> None:
    await _fill(client, [30, 30])
    one = {"partitions": [0]}
    assert _values(await _read(client, start="earliest", **one)) == list(range(30))
    assert _values(await _read(client, start="latest", **one)) == []
    assert _values(await _read(client, start=13, **one)) == list(range(13, 30))
    assert _values(await _read(client, start=30, **one)) == []
    begin_ms = (await client.admin.get_record("t", 0, 0)).append_time_ms
    second_batch = quorumq.Time(begin_ms + 500)
    assert _values(await _read(client, start=second_batch, **one)) == list(range(10, 30))
    never = quorumq.Time(begin_ms + 10**9)
    assert _values(await _read(client, start=never, **one)) == []
    by_partition = await _read(client, start={0: 28, 1: "latest"})
    assert [(r.partition, r.offset) for r in by_partition] == [(0, 28), (0, 29)]
    others_from_the_beginning = await _read(client, start={1: 29})
    assert len(others_from_the_beginning) == 31
    await client.admin.delete_records("t", {0: 20})
    assert _values(await _read(client, start=13, **one)) == list(range(20, 30))


@pytest.mark.longer
@as_client
async def test_the_end_is_the_one_when_reading_began(client: quorumq.Client) -> None:
    await _fill(client, [10])
    async with client.reader("t", follow=False) as reader, client.producer("t") as producer:
        await producer.send_and_wait(b"10")
        assert _values([record async for record in reader]) == list(range(10))
        assert reader.positions == {0: 10}


@pytest.mark.longer
@as_client
async def test_a_count_ends_it_inside_a_batch(client: quorumq.Client) -> None:
    await _fill(client, [30])
    reader = client.reader("t", max_records=13)
    assert _values([record async for record in reader]) == list(range(13))
    assert reader.position(0) == 13
    assert [record async for record in reader] == []
    rest = client.reader("t", start=reader.positions, follow=False)
    assert _values([record async for record in rest]) == list(range(13, 30))


@pytest.mark.longer
@as_client
async def test_what_does_not_exist(client: quorumq.Client) -> None:
    await _fill(client, [10])
    with pytest.raises(errors.TopicNotFound):
        await anext(client.reader("nothing"))
    for options in ({"partitions": [1]}, {"start": {1: 0}}, {"partitions": [-1]}):
        with pytest.raises(errors.PartitionNotFound):
            await anext(client.reader("t", **options))  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="begin at 0"):
        client.reader("t", start=-1)
    with pytest.raises(ValueError, match="begin at 0"):
        client.reader("t", start={0: -1})
    with pytest.raises(ValueError, match="'earliest'"):
        await anext(client.reader("t", start="first"))  # type: ignore[arg-type]


@pytest.mark.longer
@pytest.mark.parametrize("follow", [True, False])
@as_client
async def test_an_offset_beyond_the_end(client: quorumq.Client, *, follow: bool) -> None:
    await _fill(client, [10, 0, 0, 10])  # Two partitions share a leader.
    reader = client.reader("t", start={0: 11}, follow=follow)
    with pytest.raises(errors.OffsetOutOfRange):
        async for _ in reader:
            pass
    if follow:  # the others go on
        assert (await anext(reader)).partition == 3


# ------------------------------------------------------------------------------------- position


@pytest.mark.longer
@as_client
async def test_the_position_is_behind_the_record_that_was_handed_out_last(client: quorumq.Client):
    await _fill(client, [25, 5])
    reader = client.reader("t", follow=False)
    with pytest.raises(KeyError):
        reader.position(0)
    await reader.start()
    assert reader.positions == {0: 0, 1: 0}
    async for record in reader:
        assert reader.position(record.partition) == record.offset + 1
    assert reader.positions == {0: 25, 1: 5}


@pytest.mark.longer
@as_client
async def test_going_on_from_positions_skips_and_repeats_nothing(client: quorumq.Client) -> None:
    await _fill(client, [25, 17, 0])
    positions: dict[int, int] = {}
    read: list[tuple[int, int]] = []
    while len(read) < 42:
        reader = client.reader("t", start=positions, max_records=5, follow=False)
        async with reader:
            read += [(record.partition, record.offset) async for record in reader]
        positions = reader.positions
    assert sorted(read) == [(0, n) for n in range(25)] + [(1, n) for n in range(17)]


@pytest.mark.longer
@as_client
async def test_positions_can_be_kept_in_a_subscription(client: quorumq.Client) -> None:
    await _fill(client, [25])
    reader = client.reader("t", max_records=13)
    async for _ in reader:
        pass
    with pytest.raises(errors.NotFound, match="SUBSCRIPTION_NOT_FOUND"):
        await reader.commit("audit")
    stream = admin_pb2.SUBSCRIPTION_KIND_STREAM
    await client.admin.create_subscription("t", "audit", kind=stream)
    await reader.commit("audit", metadata="half-way")
    [position] = (await client.admin.positions("t", "audit")).values()
    assert (position.position, position.metadata, position.end_offset) == (13, "half-way", 25)
    await client.admin.commit("t", "audit", {0: 7})
    assert (await client.admin.positions("t", "audit"))[0].position == 7


# -------------------------------------------------------------------------------------- batches


@pytest.mark.longer
@as_client
async def test_batches_as_they_were_stored(client: quorumq.Client) -> None:
    await _fill(client, [25])
    reader = client.reader("t", start=13, follow=False)
    batches = [batch async for batch in reader.batches()]
    assert [len(batch) for batch in batches] == [7, 5]  # the first begins inside
    assert [batch.next_offset for batch in batches] == [20, 25]
    assert list(batches[0].offsets) == list(range(13, 20))
    assert batches[0].values() == [b"%d" % number for number in range(13, 20)]
    assert [record.offset for record in batches[1].records()] == list(range(20, 25))
    assert reader.positions == {0: 25}
    counted = client.reader("t", max_records=11)
    assert [len(batch) async for batch in counted.batches()] == [10, 10]


@pytest.mark.longer
@as_client
async def test_batches_go_on_where_records_were_left(client: quorumq.Client) -> None:
    await _fill(client, [20])
    reader = client.reader("t", follow=False)
    assert _values([await anext(reader) for _ in range(3)]) == [0, 1, 2]
    assert reader.position(0) == 3
    batches = [list(batch.offsets) async for batch in reader.batches()]
    assert batches == [list(range(3, 10)), list(range(10, 20))]
    assert reader.position(0) == 20
