"""Checks when a node empties its caches."""

from types import SimpleNamespace

from cluster.interfaces import StorageError
from node.server import idle_memory


async def releases(monkeypatch, cpu_s_per_interval, error=None):
    """Returns the intervals in which the caches were emptied."""
    used_s, found = [], []

    async def intervals(_):
        for cpu_s in cpu_s_per_interval:
            used_s.append(cpu_s)
            yield 0

    def empty_caches():
        found.append(len(used_s) - 1)
        if error is not None:
            raise error

    monkeypatch.setattr(idle_memory, "every", intervals)
    monkeypatch.setattr(idle_memory, "time", SimpleNamespace(process_time=lambda: sum(used_s)))
    await idle_memory.release_when_idle(empty_caches)
    return found


async def test_caches_are_emptied_once_after_each_burst(monkeypatch):
    assert await releases(monkeypatch, [8, 8, 8, 0.5, 0.5, 0.5, 6, 0.5, 6, 0.5]) == [3, 9]


async def test_light_traffic_keeps_them(monkeypatch):
    assert await releases(monkeypatch, [0.9] * 50) == []


async def test_a_failed_disk_does_not_end_the_task(monkeypatch):
    assert await releases(monkeypatch, [10, 0, 10, 0], StorageError("failed")) == [1, 3]
