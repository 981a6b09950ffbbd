"""A replica takes back the large entries that belong in its log, and no others."""

import pytest

from node.store.salvage.replica import StoredReplica
from node.store.salvage.spare_entries import SpareEntries
from node.store.storage import keys
from node.store.storage.engine import RocksEngine
from node.store.storage.log_meta import LogMeta
from tests.conformance.storage_backends import command, put
from tests.simulation.memory_engine import MemoryEngine

GROUP = 7
TERMS = {1: 1, 2: 1, 3: 1, 4: 1, 5: 2, 6: 3, 7: 3}


def rows(indexes, group=GROUP):
    prefix = keys.entry_prefix(group, LogMeta().generation_of(1))
    return [
        (keys.index_key(prefix, n), command(n, TERMS[n], bytes(5_000)).encoded) for n in indexes
    ]


@pytest.mark.parametrize(
    ("is_only_replica", "expected"), [(True, [2, 3, 4, 5, 6, 7]), (False, [2, 3, 4, 6, 7])]
)
def test_deleted_and_possibly_overwritten_entries_stay_out(tmp_path, is_only_replica, expected):
    source = RocksEngine.create(tmp_path / "engine", mark_path=tmp_path / "mark")
    put(source, rows(TERMS) + rows(TERMS, GROUP + 1))
    source._database.flush()
    source.close()
    engine = MemoryEngine()
    meta = LogMeta(first_index=2, base_term=1).encode()
    put(engine, [*rows([4, 7]), (keys.group_key(GROUP, keys.LOG_META), meta)])

    blobs, stored = SpareEntries(tmp_path / "engine"), StoredReplica(engine, GROUP)
    assert blobs.restore(stored, is_only_replica=is_only_replica)
    assert [entry.index for entry in stored.entries()] == expected
    assert not blobs.restore(stored, is_only_replica=False)
    assert not list(StoredReplica(engine, GROUP + 1).entries())
