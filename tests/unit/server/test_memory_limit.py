"""The memory limit: its default, the budgets that follow it, and its alarm."""

import asyncio

import pytest

from node.base import config
from node.base.cgroups import cgroup_memory_limit
from node.base.config import memory
from node.base.counters import NodeCounters
from node.server.memory_watch import watch_memory
from tests.simulation.loop import run_simulation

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


def test_the_alarm_begins_if_releasing_does_not_help_and_ends_well_below(monkeypatch):
    monkeypatch.setattr("node.server.memory_watch.BLOCKING_LIMIT_BYTES_MIN", 100)

    async def scenario(_random):
        counters = NodeCounters()
        sizes, blocks = {}, []
        watch = watch_memory(
            counters,
            100,
            measure=lambda: sum(sizes.values()),
            release=lambda: sizes.update(cached=0),
            block_publishers=blocks.append,
        )
        watching = asyncio.create_task(watch)
        for live, cached, alarm in [(60, 30, 0), (75, 0, 0), (85, 0, 1), (75, 0, 1), (65, 20, 0)]:
            sizes.update(live=live, cached=cached)
            await asyncio.sleep(10)
            assert (counters.memory_used_bytes_now, counters.memory_alarm_now) == (live, alarm)
        for live, expected in [(94, []), (95, [True]), (91, [True]), (89, [True, False])]:
            sizes.update(live=live)
            await asyncio.sleep(10)
            assert blocks == expected
        watching.cancel()
        await asyncio.wait([watching])

    run_simulation(scenario, seed=0)
