"""The pages of an encrypted engine, whose names must stay out of its keys."""

from __future__ import annotations

from random import Random

import pytest

from cluster.interfaces import CheckpointMeta, LostDurableData
from cluster.pages import PAGE
from cluster.raft.configuration import Configuration
from node.store.salvage.pages import StoredPages
from node.store.storage import keys, page_tree
from node.store.storage.checkpoints import CheckpointStore, CorruptCheckpoint
from node.store.storage.log_meta import seal
from tests.conformance.storage_backends import put, stored
from tests.simulation.memory_engine import MemoryEngine
from tests.tiers import tiered

GROUP = 7
META = CheckpointMeta(10, 1, Configuration.of([1]), 3)
NODES = keys.page_prefix(GROUP, 0) + keys.PAGE_TREE


@pytest.fixture(autouse=True)
def deep_trees(monkeypatch):
    monkeypatch.setattr(page_tree, "NODE_BYTES_MAX", 120)
    monkeypatch.setattr(page_tree, "CACHED_NODES_MAX", 4)
    monkeypatch.setattr(page_tree, "_PAGES_PER_BATCH", 16)


def new_engine(*, is_encrypted=True):
    """Values stay readable, which does not concern the tree."""
    engine = MemoryEngine()
    engine.is_encrypted = is_encrypted
    return engine


def some_name(random):
    kind = random.choice(b"#cdhmqstttu").to_bytes()
    text = b"secret" if keys.is_text_page(kind) else b""
    return kind + text + b"%d" % random.randrange(60) + b"x" * random.choice((0, 0, 0, 200))


def some_pages(random, count):
    return {some_name(random): random.randbytes(random.choice((0, 8, 150))) for _ in range(count)}


def checkpoint(engine, store, changes):
    batch = engine.new_batch()
    store.abandon(batch)
    store.stage(batch, [(PAGE + name, data) for name, data in changes.items()])
    store.put(batch, META)
    engine.write(batch)


def fetch(engine, store, pages):
    """Like a catch-up, whose first batch also deletes what an earlier one has left."""
    rows, batch = [(PAGE + name, seal(data)) for name, data in sorted(pages.items())], None
    for at in range(0, len(rows) + 1, 25):
        batch = engine.new_batch()
        if not at:
            store.abandon(batch)
        store.stage_fetched(batch, rows[at : at + 25])
        engine.write(batch)


def check(engine, store, model, random):
    assert not any(b"secret" in key for key in stored(engine))
    assert list(store.pages(engine)) == [(PAGE + n, seal(d)) for n, d in sorted(model.items())]
    for _ in range(5):
        begin, end = sorted((some_name(random), some_name(random)))
        expected = sorted(page for page in model.items() if begin <= page[0] < end)
        assert list(store.scan_pages(begin, end)) == expected
        assert len(list(store.pages(engine, begin, end))) == len(expected)
        assert store.page(begin) == model.get(begin)


@pytest.mark.parametrize("seed", tiered(range(4)))
def test_the_pages_equal_a_model(seed):
    random, engine, model = Random(seed), new_engine(), {}
    store = CheckpointStore(engine, GROUP)
    for _ in range(40):
        pages = some_pages(random, random.choice((1, 10, 100)))
        match random.choice(["put"] * 4 + ["delete"] * 2 + ["stage", "fetch", "install", "open"]):
            case "put":
                snapshot, before = engine.snapshot(), list(store.pages(engine))
                checkpoint(engine, store, pages)
                assert list(store.pages(snapshot)) == before
                model |= pages
            case "delete":
                share = random.choice((0.2, 0.9, 1))
                gone = dict.fromkeys([*pages, *(n for n in model if random.random() < share)])
                checkpoint(engine, store, gone)
                model = {name: data for name, data in model.items() if name not in gone}
            case "stage":
                store.stage(batch := engine.new_batch(), [(PAGE + n, d) for n, d in pages.items()])
                engine.write(batch)
            case "fetch":
                fetch(engine, store, pages)
            case "install":
                fetch(engine, store, model := pages)
                store.adopt_fetched_pages()
                store.replace(batch := engine.new_batch(), META)
                engine.write(batch)
            case "open":
                store = CheckpointStore(engine, GROUP)
        check(engine, store, model, random)
    assert StoredPages(engine, GROUP).changes == 0
    checkpoint(engine, store, dict.fromkeys(model))
    assert sum(key[8:9] == keys.CHECKPOINT_PAGE for key in stored(engine)) == 1  # the root


@pytest.mark.longer
def test_a_conversion_can_be_interrupted_after_any_batch():
    random, clear = Random(1), new_engine(is_encrypted=False)
    model, store = some_pages(random, 100), CheckpointStore(clear, GROUP)
    checkpoint(clear, store, model)
    fetch(clear, store, some_pages(random, 20))  # An unfinished catch-up has names too.
    checkpoint(clear, CheckpointStore(clear, GROUP + 1), {b"usecret": b"1"})
    for batches in range(1, 100):
        put(engine := new_engine(), stored(clear).items())
        opened, allowed = engine.open_batch, iter(range(batches))
        engine.open_batch = lambda opened=opened, allowed=allowed: (
            opened() if next(allowed, None) is not None else 1 / 0
        )
        try:
            page_tree.hide_names(engine)
            break
        except ZeroDivisionError:
            del engine.open_batch
            page_tree.hide_names(engine)
        finally:
            check(engine, CheckpointStore(engine, GROUP), model, random)
    assert 10 < batches < 99
    assert CheckpointStore(engine, GROUP + 1).page(b"usecret") == b"1"


def test_a_conversion_reports_a_damaged_tree_as_lost_data():
    put(engine := new_engine(), [(NODES + bytes(8), b"damaged"), (NODES[:-1] + b"tname", b"")])
    with pytest.raises(LostDurableData):
        page_tree.hide_names(engine)


def test_a_missing_node_is_damage_and_never_an_absent_page():
    engine, reported = new_engine(), []
    checkpoint(engine, CheckpointStore(engine, GROUP), {b"t%03d" % n: b"1" for n in range(50)})
    engine.open_batch().delete(NODES + (2).to_bytes(8))
    store = CheckpointStore(engine, GROUP, reported.append)
    for read in (
        lambda: store.page(b"t000"),
        lambda: list(store.scan_pages(b"t", b"u")),
        lambda: list(store.pages(engine)),
        lambda: store.stage(engine.new_batch(), [(PAGE + b"t000", b"2")]),
    ):
        with pytest.raises(CorruptCheckpoint):
            read()
    assert len(reported) == 4


@pytest.mark.longer
def test_salvage_loses_only_what_a_lost_or_outdated_node_held():
    random, whole = Random(2), new_engine()
    old = {b"tsecret%03d" % n: b"old" for n in range(0, 90, 3)}
    new = {b"tsecret%03d" % n: b"new" for n in range(90)}
    checkpoint(whole, store := CheckpointStore(whole, GROUP), old)
    earlier = stored(whole)
    checkpoint(whole, store, new)
    nodes = {key: row for key, row in stored(whole).items() if key.startswith(NODES)}
    for key, row in nodes.items():
        node = page_tree._Node.decode(row)
        held = set(node.names if node.is_leaf else ())
        for replacement in {None, b"damaged", earlier.get(key)}:
            rows = stored(whole) | {key: replacement}
            put(engine := new_engine(), [item for item in rows.items() if item[1] is not None])
            pages = StoredPages(engine, GROUP)
            found = dict(pages.scan_pages(b"t", b"u"))
            assert {name for name in new if found.get(name) != b"new"} <= held
            assert pages.changes or replacement == earlier.get(key)
            check(engine, CheckpointStore(engine, GROUP), found, random)
            assert StoredPages(engine, GROUP).changes == 0
