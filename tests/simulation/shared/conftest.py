import pytest

from node.store.metadata import instances
from node.store.metadata.shared import apply, rows
from node.store.replica import instance_cache
from node.store.replica.instance import InstanceStore
from node.store.shared import reconciler


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """A few topics then share groups, leave the caches and are unloaded."""
    monkeypatch.setattr(apply, "SHARED_GROUPS", 2)
    monkeypatch.setattr(apply, "CONSECUTIVE_TOPICS", 2)
    monkeypatch.setattr(rows, "CACHED_TOPICS_MAX", 3)
    monkeypatch.setattr(instance_cache, "LOADS_PER_CHECKPOINT", 4)
    monkeypatch.setattr(instance_cache, "SPARE_INSTANCES", 1)
    monkeypatch.setattr(instance_cache, "REUSE_MS", 0)
    monkeypatch.setattr(instances, "IDLE_S", 1.0)
    monkeypatch.setattr(reconciler, "FORGET_NOTICES_MIN", 2)


@pytest.fixture
def built(monkeypatch):
    """Collects the numbers of the topics whose complete machine any replica builds."""
    numbers = set()
    complete = InstanceStore.complete

    def observed(store):
        numbers.add(store.number)
        complete(store)

    monkeypatch.setattr(InstanceStore, "complete", observed)
    return numbers
