"""The setting `workers`, and the configuration that each worker derives from the node's."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cluster.worker_address import certified_id, split_endpoint
from node.base import config
from node.base.cpus import usable_cpus

V2 = "30 25 0:26 {root} {at} rw,nosuid - cgroup2 cgroup2 rw"
V1 = "35 25 0:31 {root} {at} rw shared:9 - cgroup cgroup rw,cpu,cpuacct"


def load(**flags: object) -> config.NodeConfig:
    return config.load({"node_id": 7, "data_dir": "/data", **flags}, {})


def test_a_worker_has_its_own_id_directory_and_port_ranges() -> None:
    node = load(
        workers=3, advertise="a:9400", kafka_listen="0.0.0.0:9092", worker_listen="0.0.0.0:9410"
    )
    worker = node.for_worker(2)
    assert node.for_worker(0) is node
    assert (worker.node_id, worker.machine_id) == (2_000_007, 7)
    assert worker.data_dir == Path("/data/workers/2")
    assert worker.peers == {7: "127.0.0.1:9500", 2_000_007: "127.0.0.1:9500/2"}
    assert (worker.listen, worker.advertise) == (node.listen, node.advertise)
    assert (worker.kafka_advertise, worker.worker_advertise) == ("a:9094", "a:9412")


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ({"workers": 0}, "neither auto nor a number from 1 to 32"),
        ({"workers": 33}, "neither auto nor"),
        ({"workers": "all"}, "neither auto nor"),
        ({"workers": 2, "node_id": 1_000_000}, "node_id below 1000000"),
        ({"workers": 3, "kafka_listen": "127.0.0.1:9398"}, "worker 2 .* same port as listen"),
        ({"workers": 2, "kafka_listen": "127.0.0.1:65535"}, "would need port 65536"),
        ({"workers": 4, "kafka_listen": "h:7000", "worker_listen": "h:7003"}, "overlap"),
    ],
)
def test_impossible_workers_are_refused(flags: dict[str, object], problem: str) -> None:
    with pytest.raises(config.ConfigError, match=problem):
        load(**flags)


def test_a_certificate_covers_the_workers_of_its_node_only() -> None:
    assert certified_id(2_000_007, "[::1]:9500/2") == 7
    assert certified_id(2_000_007, "a:9500") == 2_000_007, "a node may have a large id"
    assert certified_id(2_000_007, "a:9500/1") == 2_000_007
    assert certified_id(2_000_000, "a:9500/2") == 2_000_000, "0 would admit any certificate"
    assert split_endpoint("a:9500/x") == ("a:9500/x", 0)


@pytest.mark.parametrize(
    ("cgroup", "mount", "root", "files", "cpus"),
    [
        ("0::/", V2, "/", {"cpu.max": "max 100000"}, 16),
        ("0::/", V2, "/", {"cpu.max": "450000 100000"}, 4),
        ("0::/", V2, "/", {"cpu.max": "50000 100000"}, 1),
        ("0::/", V2, "/", {"cpu.max": "6400000 100000"}, 16),
        ("0::/a/b", V2, "/", {"a/cpu.max": "300000 100000", "a/b/cpu.max": "max 100000"}, 3),
        ("4:cpu:/d/1", V1, "/d/1", {"cpu.cfs_quota_us": "2000", "cpu.cfs_period_us": "1000"}, 2),
        ("4:cpu,cpuacct:/", V1, "/", {"cpu.cfs_quota_us": "-1", "cpu.cfs_period_us": "1000"}, 16),
        ("0::/", V2, "/", {}, 16),
    ],
)
def test_auto_respects_affinity_and_quota(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    cgroup: str,
    mount: str,
    root: str,
    files: dict[str, str],
    cpus: int,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(16)))
    (tmp_path / "cgroup").write_text(cgroup + "\n")
    (tmp_path / "mountinfo").write_text(mount.format(root=root, at=tmp_path / "fs") + "\n")
    for name, text in files.items():
        (tmp_path / "fs" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "fs" / name).write_text(text + "\n")
    assert usable_cpus(tmp_path) == cpus
