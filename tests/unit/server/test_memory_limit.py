"""The memory limit: its default, the budgets that follow it, and its alarm."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from node.base import config
from node.base.cgroups import cgroup_memory_limit
from node.base.config import memory
from node.base.counters import NodeCounters
from node.protocols.connection.budget import NodeInput
from node.server.memory_watch import MemoryWatch
from tests.simulation.loop import run_simulation
from tests.unit.protocols.test_body_reservations import Upload

MIB = 1 << 20
V2 = "30 25 0:26 {root} {at} rw - cgroup2 cgroup2 rw"
V1 = "35 25 0:31 {root} {at} rw - cgroup cgroup rw,memory"
V1_LIMIT = "memory.limit_in_bytes"


def load(**flags):
    return config.load({"node_id": 1, "data_dir": "/data", **flags}, {})


@pytest.mark.parametrize(
    ("cgroup", "mount", "root", "files", "limit"),
    [
        ("0::/", V2, "/", {}, 0),
        ("0::/", V2, "/", {"memory.max": "max"}, 0),
        ("0::/", V2, "/", {"memory.max": "900", "memory.high": "800"}, 800),
        ("0::/a/b", V2, "/", {"a/memory.max": "500", "a/b/memory.max": "900"}, 500),
        ("0::/a/b", V2, "/", {"a/c/memory.max": "500", "a/b/memory.max": "900"}, 900),
        ("4:memory:/", V1, "/", {V1_LIMIT: "9223372036854771712"}, 0),
        ("4:memory:/a/b\n3:cpu:/c\n0::/", V1, "/", {f"a/{V1_LIMIT}": "700"}, 700),
        ("4:memory:/pod/1", V1, "/pod/1", {V1_LIMIT: "700"}, 700),
        ("4:memory:/", V1, "/", {"memory.stat": "rss 1\nhierarchical_memory_limit 600"}, 600),
    ],
)
def test_the_lowest_limit_of_the_cgroups_applies(tmp_path, cgroup, mount, root, files, limit):
    (tmp_path / "cgroup").write_text(cgroup + "\n")
    (tmp_path / "mountinfo").write_text(mount.format(root=root, at=tmp_path / "fs") + "\n")
    for name, text in files.items():
        (tmp_path / "fs" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "fs" / name).write_text(text + "\n")
    assert cgroup_memory_limit(tmp_path) == limit


def test_the_limit_sizes_the_budgets_that_are_not_set(monkeypatch):
    monkeypatch.setattr(memory, "cgroup_memory_limit", lambda: 1024 * MIB)
    assert load().memory_limit == 1024 * MIB
    assert load().inflight_bytes_max == 64 * MIB
    assert load(inflight_bytes_max="128MiB").inflight_bytes_max == 128 * MIB
    assert load(connection_inflight_bytes_max="100MiB").inflight_bytes_max == 100 * MIB
    assert load(memory_limit="128MiB").inflight_bytes_max == 32 * MIB
    assert load(memory_limit="8GiB").inflight_bytes_max == 128 * MIB
    assert load(memory_limit=0).inflight_bytes_max == 128 * MIB


@pytest.mark.parametrize("cgroup_mib", [0, 4000])
def test_without_a_cgroup_that_binds_the_limit_is_most_of_the_machine(monkeypatch, cgroup_mib):
    monkeypatch.setattr(memory, "cgroup_memory_limit", lambda: cgroup_mib * MIB)
    assert 0 < load().memory_limit <= memory.machine_memory_bytes()
    monkeypatch.setattr(memory, "machine_memory_bytes", lambda: 1280 * MIB)
    assert load().memory_limit == 1024 * MIB
    assert load().inflight_bytes_max == 64 * MIB
    assert load(memory_limit=0).memory_limit == 0


def test_workers_share_the_limit_with_their_supervisor():
    worker = load(memory_limit="2176MiB", workers=4).for_worker(3)
    assert worker.process_memory_limit == 512 * MIB
    assert worker.read_ahead_bytes_max == 32 * MIB
    with pytest.raises(config.ConfigError, match="less than 128 MiB for each worker"):
        load(memory_limit="256MiB", workers=2)


@pytest.mark.parametrize(
    ("limit_mib", "workers"), [(0, 4), (200, 1), (512, 1), (1024, 3), (4096, 4)]
)
def test_automatic_workers_fit_into_the_limit(monkeypatch, limit_mib, workers):
    monkeypatch.setattr(memory, "usable_cpus", lambda: 4)
    assert load(workers="auto", memory_limit=limit_mib * MIB).workers == workers
    monkeypatch.setattr(memory, "cgroup_memory_limit", lambda: limit_mib * MIB)
    assert load(workers="auto").workers == workers


@asynccontextmanager
async def watched():
    """Yields a worker with a limit of 1,000 MiB, which uses the sum of its `sizes`, in MiB."""
    sizes = {}
    blocks = []
    heap = []
    worker = SimpleNamespace(sizes=sizes, blocks=blocks, heap=heap, unadmitted_bytes=0)
    worker.block_publishers = blocks.append
    worker.counters = NodeCounters()
    worker.input = NodeInput(1_000 * MIB)
    watch = MemoryWatch(
        worker.counters,
        1_000 * MIB,
        worker.input,
        worker,
        measure=lambda: sum(sizes.values()) * MIB,
        release=lambda: sizes.update(cached=0),
        set_heap_scarce=heap.append,
    )
    watching = asyncio.create_task(watch.run())
    yield worker
    watching.cancel()
    await asyncio.wait([watching])


def test_the_alarm_begins_if_releasing_does_not_help_and_ends_well_below():
    async def scenario(_random):
        async with watched() as worker:
            counters = worker.counters
            steps = (600, 300, 0), (750, 0, 0), (850, 0, 1), (750, 0, 1), (650, 200, 0)
            for live, cached, alarm in steps:
                worker.sizes.update(live=live, cached=cached)
                await asyncio.sleep(10)
                assert counters.memory_used_bytes_now == live * MIB
                assert counters.memory_alarm_now == alarm
            for live, expected in [(940, []), (950, [True]), (910, [True]), (890, [True, False])]:
                worker.sizes.update(live=live)
                await asyncio.sleep(10)
                assert worker.blocks == expected
                assert counters.is_memory_full == (expected == [True])

    run_simulation(scenario, seed=0)


def test_neither_caches_nor_waiting_messages_keep_publishers_blocked():
    async def scenario(_random):
        async with watched() as worker:
            for _ in range(5):
                worker.sizes.update(live=850, cached=140)
                await asyncio.sleep(1.5)
            assert worker.blocks == []
            worker.sizes.update(live=920, waiting=50)
            worker.unadmitted_bytes = 50 * MIB
            await asyncio.sleep(2)
            assert worker.blocks == [True]
            worker.sizes.update(live=890)
            await asyncio.sleep(2)
            assert worker.blocks == [True, False]

    run_simulation(scenario, seed=0)


@pytest.mark.parametrize(
    ("live", "is_stored", "expected"),
    [(500, True, [1, 1, 1]), (880, True, [0, 1, 1]), (880, False, [0, 0, 1])],
)
def test_large_bodies_wait_while_another_is_stored_without_room(live, is_stored, expected):
    async def scenario(_random):
        async with watched() as worker:
            bodies = worker.input.shared_bodies
            first, second = (Upload(bodies, 10 * MIB, 10 * MIB) for _ in range(2))
            worker.sizes.update(live=live, body=10)
            first.send()
            worker.sizes.update(copies=40)
            worker.input.charge(bodies, second, MIB)
            await asyncio.sleep(0.3)
            reading = [second.is_reading]
            if is_stored:
                worker.sizes.update(body=0, copies=0, cached=20)
            for pause_s in 0.2, 5:
                await asyncio.sleep(pause_s)
                reading.append(second.is_reading)
            assert reading == expected
            assert worker.heap == ([] if all(expected) else [True, False])

    run_simulation(scenario, seed=0)
