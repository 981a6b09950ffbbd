"""CheckpointStore over both engines: cluster.interfaces.SnapshotStore."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from cluster.interfaces import CheckpointMeta, CorruptPage
from cluster.pages import PAGE, Pages
from cluster.raft.configuration import Configuration
from node.store.storage import keys
from node.store.storage.checkpoints import CheckpointStore, CorruptCheckpoint
from node.store.storage.log_meta import seal
from node.store.storage.record_index import RecordIndex, RecordRow
from tests.conformance.storage_backends import BACKENDS, Backend
from tests.simulation.memory_engine import MemoryEngine
from tests.tiers import tiered

GROUP = 7
ONE = CheckpointMeta(10, 1, Configuration.of([1, 2, 3], [4]), 3)
TWO = CheckpointMeta(20, 2, Configuration.of([1, 2]).joint_to([2, 3]), 12)


@pytest.fixture(params=BACKENDS, ids=lambda backend: backend.name)
def backend(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Backend]:
    made: Backend = request.param(tmp_path)
    yield made
    made.close()


def put(
    backend: Backend,
    store: CheckpointStore,
    meta: CheckpointMeta,
    changed: dict[bytes, bytes | None],
) -> None:
    batch = backend.engine.new_batch()
    store.stage(batch, changed.items())
    store.put(batch, meta)
    backend.engine.write(batch)


def both(backend: Backend, store: CheckpointStore) -> Iterator[CheckpointStore]:
    """The store, and what is found when it is opened again."""
    yield store
    yield CheckpointStore(backend.engine, GROUP)


def test_there_is_none_at_first(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    assert store.meta() is None
    assert list(store.segments()) == []


def test_a_checkpoint_is_its_meta_and_its_segments_in_order_of_names(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    segments = {b"b": b"2", b"a": b"1", b"": b"", b"a\0": b"\0", b"a\xff": b"x" * 5000}
    put(backend, store, ONE, {**segments})
    for each in both(backend, store):
        assert each.meta() == ONE
        assert list(each.segments()) == sorted(segments.items())


def test_unchanged_segments_stay_and_changed_ones_leave_nothing_behind(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1", b"b": b"1", b"c": b"1"})
    put(backend, store, TWO, {b"b": b"2", b"c": None, b"d": b"2", b"never": None})
    for each in both(backend, store):
        assert each.meta() == TWO
        assert list(each.segments()) == [(b"a", b"1"), (b"b", b"2"), (b"d", b"2")]
    rows = list(backend.engine.scan(*keys.group_bounds(GROUP)))
    assert len(rows) == 1 + 3


def test_replace_leaves_only_what_it_was_given(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1", b"b": b"1"})
    batch = backend.engine.new_batch()
    store.stage(batch, [(b"s", b"staged"), (b"t", b"staged"), (b"t", None)])
    backend.engine.write(batch)
    batch = backend.engine.new_batch()
    store.stage(batch, [(b"b", b"2"), (b"z", b"2")])
    store.replace(batch, TWO)
    backend.engine.write(batch)
    for each in both(backend, store):
        assert list(each.segments()) == [(b"b", b"2"), (b"s", b"staged"), (b"z", b"2")]


def test_staged_segments_count_when_they_are_put_and_not_before(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1", b"b": b"1"})
    for changed in ((b"a", b"2"), (b"b", None), (b"c", b"2")):
        batch = backend.engine.new_batch()
        store.stage(batch, [changed])
        backend.engine.write(batch)
        for each in both(backend, store):
            assert list(each.segments()) == [(b"a", b"1"), (b"b", b"1")]
    put(backend, store, TWO, {b"d": b"2"})
    for each in both(backend, store):
        assert list(each.segments()) == [(b"a", b"2"), (b"c", b"2"), (b"d", b"2")]


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(10)))
async def test_R10_a_crash_while_it_is_written_leaves_the_checkpoint_before(
    backend: Backend, seed: int
) -> None:
    random = Random(seed)
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1", b"b": b"1"})
    await backend.sync()
    for name in (b"a", b"leftover", b"c"):
        batch = backend.engine.new_batch()
        store.stage(batch, [(name, b"2")])
        backend.engine.write(batch)
    put(backend, store, TWO, {})
    backend.crash(random)
    store = CheckpointStore(backend.engine, GROUP)
    if store.meta() == ONE:
        assert list(store.segments()) == [(b"a", b"1"), (b"b", b"1")]
        put(backend, store, TWO, {b"b": b"3"})
        assert list(store.segments()) == [(b"a", b"1"), (b"b", b"3")]
    else:
        expected = [(b"a", b"2"), (b"b", b"1"), (b"c", b"2"), (b"leftover", b"2")]
        assert list(store.segments()) == expected
    rows = list(backend.engine.scan(*keys.group_bounds(GROUP)))
    assert len(rows) == 1 + len(list(store.segments()))


def test_a_damaged_leftover_is_nobodys_loss() -> None:
    engine = MemoryEngine()
    batch = engine.new_batch()
    CheckpointStore(engine, GROUP).stage(batch, [(b"a", b"1")])
    engine.write(batch)
    ((key, _),) = engine.scan(*keys.group_bounds(GROUP))
    engine.damage_block(key)
    store = CheckpointStore(engine, GROUP)
    batch = engine.new_batch()
    store.stage(batch, [(b"b", b"2")])
    store.put(batch, ONE)
    engine.write(batch)
    assert list(CheckpointStore(engine, GROUP).segments()) == [(b"b", b"2")]


def test_abandoned_segments_are_deleted(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1"})
    batch = backend.engine.new_batch()
    store.stage(batch, [(b"a", None), (b"b", b"2")])
    backend.engine.write(batch)
    batch = backend.engine.new_batch()
    store.abandon(batch)
    backend.engine.write(batch)
    put(backend, store, TWO, {})
    for each in both(backend, store):
        assert list(each.segments()) == [(b"a", b"1")]


def test_a_snapshot_serves_the_checkpoint_of_its_moment(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1", b"b": b"1"})
    snapshot = backend.engine.snapshot()
    put(backend, store, TWO, {b"a": b"2", b"b": None})
    assert store.meta(snapshot) == ONE
    assert list(store.segments(snapshot)) == [(b"a", b"1"), (b"b", b"1")]
    assert store.meta() == TWO
    snapshot.close()


def test_drop_leaves_nothing(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    neighbour = CheckpointStore(backend.engine, GROUP + 1)
    put(backend, store, ONE, {b"a": b"1"})
    put(backend, neighbour, ONE, {b"a": b"1"})
    batch = backend.engine.new_batch()
    store.stage(batch, [(b"b", b"1")])
    backend.engine.write(batch)
    batch = backend.engine.new_batch()
    store.drop(batch)
    backend.engine.write(batch)
    for each in both(backend, store):
        assert each.meta() is None
    assert list(backend.engine.scan(*keys.group_bounds(GROUP))) == []
    assert list(neighbour.segments()) == [(b"a", b"1")]


def test_every_flipped_bit_is_noticed(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"12345", b"b": b"1"})
    for key, row in list(backend.engine.scan(*keys.group_bounds(GROUP))):
        for bit in range(8 * len(row)):
            changed = bytearray(row)
            changed[bit // 8] ^= 1 << bit % 8
            batch = backend.engine.new_batch()
            batch.put(key, bytes(changed))
            backend.engine.write(batch)
            with pytest.raises(CorruptCheckpoint):
                list(CheckpointStore(backend.engine, GROUP).segments())
        batch = backend.engine.new_batch()
        batch.put(key, row)
        backend.engine.write(batch)
    assert len(list(CheckpointStore(backend.engine, GROUP).segments())) == 2


def test_a_missing_segment_is_noticed(backend: Backend) -> None:
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"a": b"1", b"b": b"1"})
    batch = backend.engine.new_batch()
    batch.delete(keys.segment_key(keys.group_key(GROUP, keys.CHECKPOINT_SEGMENT), 1, b"b"))
    backend.engine.write(batch)
    with pytest.raises(CorruptCheckpoint, match="missing"):
        list(store.segments())


def pages_of(store):
    return dict(store.scan_pages(b"", b"\xff"))


def write(backend, change):
    batch = backend.engine.new_batch()
    change(batch)
    backend.engine.write(batch)


def fetch(backend, store, pages):
    """Stages what a catch-up has received."""
    write(backend, store.abandon)
    fetched = [(PAGE + name, seal(data)) for name, data in pages.items()]
    write(backend, lambda batch: store.stage_fetched(batch, fetched))


def install(backend, store, meta):
    store.adopt_fetched_pages()
    write(backend, lambda batch: store.replace(batch, meta))


def test_pages_change_only_with_the_checkpoint_and_are_no_segments(backend):
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"s": b"1", b"~a": b"1", b"~b": b"1", b"~c": b""})
    snapshot = backend.engine.snapshot()
    write(backend, lambda batch: store.stage(batch, [(b"~a", b"2"), (b"~b", None)]))
    for each in both(backend, store):
        assert pages_of(each) == {b"a": b"1", b"b": b"1", b"c": b""}
    put(backend, store, TWO, {})
    for each in both(backend, store):
        assert pages_of(each) == {b"a": b"2", b"c": b""}
        assert (each.page(b"a"), each.page(b"b")) == (b"2", None)
        assert list(each.segments()) == [(b"s", b"1")]
    assert [name for name, _ in store.pages(snapshot)] == [b"~a", b"~b", b"~c"]
    assert store.usage.deleted_pages == 1
    snapshot.close()


def test_reads_see_changed_pages_before_during_and_after_their_checkpoint(backend):
    store, pages = CheckpointStore(backend.engine, GROUP), Pages()
    pages.attach(store)
    put(backend, store, ONE, {b"~a": b"1", b"~b": b"1", b"~c": b"1"})
    pages.put(b"a", None)
    pages.put(b"d", b"2")
    frozen = dict(pages.freeze())
    pages.put(b"d", None)
    pages.put(b"b", b"3")
    for step in (lambda: None, lambda: put(backend, store, TWO, frozen), pages.freeze):
        step()
        assert list(pages.scan(b"", b"z")) == [(b"b", b"3"), (b"c", b"1")]
        assert [pages.get(name) for name in (b"a", b"b", b"d")] == [None, b"3", None]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_catch_up_replaces_all_pages_and_a_failed_one_leaves_none(backend, restarts):
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"~old": b"1"})
    for meta in (TWO, ONE):
        before = pages_of(store)
        fetch(backend, store, {b"failed": b"1"})
        store = CheckpointStore(backend.engine, GROUP) if restarts else store
        fetch(backend, store, wanted := {b"%d" % meta.index: b"2"})
        assert pages_of(store) == before
        install(backend, store, meta)
        for each in both(backend, store):
            assert pages_of(each) == wanted
    fetch(backend, store, {b"failed": b"1"})
    write(backend, store.abandon)
    put(backend, store, TWO, {b"~own": b"3"})
    assert pages_of(store) == {**wanted, b"own": b"3"}
    assert len(list(backend.engine.scan(*keys.group_bounds(GROUP)))) == 2 + 2
    write(backend, store.drop)
    assert list(backend.engine.scan(*keys.group_bounds(GROUP))) == []


@pytest.mark.longer
@pytest.mark.parametrize("seed", tiered(range(6)))
async def test_a_crash_during_a_catch_up_leaves_the_pages_of_one_checkpoint(backend, seed):
    store = CheckpointStore(backend.engine, GROUP)
    put(backend, store, ONE, {b"~a": b"1", b"~b": b"1"})
    await backend.sync()
    fetch(backend, store, {b"b": b"2", b"c": b"2"})
    install(backend, store, TWO)
    backend.crash(Random(seed))
    store = CheckpointStore(backend.engine, GROUP)
    wanted = {b"a": b"1", b"b": b"1"} if store.meta() == ONE else {b"b": b"2", b"c": b"2"}
    put(backend, store, TWO, {})
    assert pages_of(store) == wanted
    stored = keys.group_key(GROUP, keys.CHECKPOINT_PAGE)
    assert len(list(backend.engine.scan(stored, keys.prefix_end(stored)))) == 2


def test_a_damaged_page_is_reported_and_never_sent(backend):
    reported = []
    store = CheckpointStore(backend.engine, GROUP, reported.append)
    put(backend, store, ONE, {b"~a": b"1"})
    write(backend, lambda batch: batch.put(store.page_key(b"a"), seal(b"1")[:-1] + b"2"))
    reads = (
        lambda: store.page(b"a"),
        lambda: pages_of(store),
        lambda: [*store.pages(backend.engine)],
    )
    for read in reads:
        with pytest.raises(CorruptCheckpoint):
            read()
    assert len(reported) == len(reads)


def test_a_repair_replaces_damaged_records_and_revives_no_deleted_one(backend):
    store = CheckpointStore(backend.engine, GROUP, pytest.fail)
    head = b"i" + bytes(8)
    index = RecordIndex(backend.engine, GROUP, prefix=store.page_key(head + b"r"))
    commands = [store.page_key(head + b"e" + offset.to_bytes(8)) for offset in range(3)]
    for offset, key in enumerate(commands):
        write(backend, lambda b, at=offset: index.put(b, RecordRow(at, at + 1, 1, 0, 0, 0, b"")))
        write(backend, lambda b, key=key: b.put(key, seal(b"command")))
    copies = list(store.pages(backend.engine))
    write(backend, lambda batch: (index.delete(batch, 0, 1), batch.delete(commands[0])))
    intact = list(store.pages(backend.engine))
    write(backend, lambda batch: (batch.put(commands[1], b"damaged"), batch.delete(commands[2])))
    with pytest.raises(CorruptPage) as raised:
        list(store.pages(backend.engine))
    assert store.page_key(raised.value.name) == commands[1]
    write(backend, lambda batch: store.repair_pages(batch, copies))
    assert list(store.pages(backend.engine)) == intact
