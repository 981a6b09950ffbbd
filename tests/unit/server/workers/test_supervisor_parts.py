"""The parts of a supervisor that need no worker process."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from pathlib import Path

import pytest
from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily

from cluster.tasks import TaskGroup
from cluster.worker_address import PREAMBLE_START
from node.base import config
from node.local_node import free_ports
from node.server.workers import directories, metrics, ports
from node.server.workers.process import Slot
from node.store.storage.folder import DataFolder, FolderLimits
from node.store.storage.set_aside import find_set_aside
from tests.tidy.test_metrics import families

SMALL = FolderLimits(disk_free_bytes_min=0, ballast_bytes=0)


def test_figures_are_added_up_unless_a_sum_means_nothing() -> None:
    def report(value: float) -> list:
        names = ("calls", "disk_free_bytes", "flush_max_seconds", "shared_topics")
        return [
            *(GaugeMetricFamily(f"quorumq_{name}", "", value) for name in names),
            GaugeMetricFamily("quorumq_clock_skew_seconds", "", 2 - value),
            HistogramMetricFamily("quorumq_h", "", buckets=[("+Inf", value)], sum_value=value),
        ]

    combined = metrics.combine([*report(3), *report(5)])
    assert {s.name.removeprefix("quorumq_"): s.value for f in combined for s in f.samples} == {
        **{"calls": 8, "disk_free_bytes": 3, "flush_max_seconds": 5, "clock_skew_seconds": -3},
        **{"shared_topics": 5, "h_bucket": 8, "h_count": 8, "h_sum": 8},
    }
    assert [family.name for family in metrics.cumulative(combined)] == ["quorumq_h"]


def test_flags_ages_and_ratios_are_not_added_up() -> None:
    gauges = [family for family in families() if family.type == "gauge"]
    named = metrics.LARGEST | metrics.SMALLEST | metrics.FURTHEST_FROM_ZERO
    not_additive = {
        family.name
        for family in gauges
        if re.search(r"_(seconds|ratio|term)$|_max_", family.name)
        or re.match(r"(Is )?1 (while|if)", family.documentation)
    }
    assert not_additive - named == {"quorumq_worker_ready"}
    assert named - {family.name for family in gauges} == {"process_start_time_seconds"}


def test_the_backoff_doubles_until_a_run_lasts() -> None:
    slot = Slot(config.load({"node_id": 1, "data_dir": "/data"}, {}), is_retiring=False)
    delays = [slot.next_backoff_s(ran_for_s) for ran_for_s in (*[1] * 9, 60)]
    assert delays == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10, 10, 0.1])


async def test_a_reserved_port_admits_workers_but_no_other_node() -> None:
    (port,) = free_ports(1)
    address = ("127.0.0.1", port)
    (holder,) = await ports.reserve(f"127.0.0.1:{port}")
    with holder:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        with pytest.raises(OSError, match="in use"):
            socket.create_server(address)
        with pytest.raises(OSError, match="in use"):
            await ports.reserve(f"127.0.0.1:{port}")
        with (
            socket.create_server(address, reuse_port=True),
            socket.create_server(address, reuse_port=True),
        ):
            socket.create_connection(address).close()


@pytest.mark.parametrize(
    ("parts", "worker", "left"),
    [
        ([PREAMBLE_START + b"\3hello"], 3, b"hello"),
        ([PREAMBLE_START[:2], PREAMBLE_START[2:], b"\1hello"], 1, b"hello"),
        ([b"\x16\3\1hello"], 0, b"\x16\3\1hello"),
        ([b"Q", b"\0\0\0"], 0, b"Q\0\0\0"),
    ],
)
async def test_the_peer_port_consumes_only_a_preamble(
    parts: list[bytes], worker: int, left: bytes
) -> None:
    delivered: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue()
    async with TaskGroup("test") as tasks, asyncio.timeout(20):
        port = ports.PeerPort(lambda k, to: delivered.put_nowait((k, to.recv(99))), tasks)
        (listener,) = await port.listen("127.0.0.1:0")
        address = listener.getsockname()
        with socket.create_connection(address), socket.create_connection(address) as dialer:
            dialer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for part in parts:
                dialer.sendall(part)
                await asyncio.sleep(0.005)  # The parts should arrive separately.
            assert await delivered.get() == (worker, left)
        tasks.cancel()
    listener.close()


def test_the_format_rises_only_with_workers(tmp_path: Path) -> None:
    def stored_format() -> int:
        return json.loads((tmp_path / "identity.json").read_text())["format_version"]

    folder = DataFolder.open(tmp_path, node_id=1, limits=SMALL)
    folder.bind_cluster("c")
    assert stored_format() == 2
    folder.admit_workers()
    assert stored_format() == 3
    folder.set_aside("a test")
    folder.close()
    assert stored_format() == 3, "the workers' data is still there"
    assert find_set_aside(tmp_path, "c") == tmp_path / "set-aside-1"
    assert find_set_aside(tmp_path, "other") is None


def test_an_interrupted_deletion_is_no_worker_and_is_finished(tmp_path: Path) -> None:
    for name in ("1/engine", "2.deleted/engine"):
        (tmp_path / "workers" / name).mkdir(parents=True)
    assert directories.stored_workers(tmp_path) == [1]
    directories.delete(tmp_path / "workers/1")
    assert directories.has_workers(tmp_path)
    directories.finish_deletions(tmp_path)
    assert not directories.has_workers(tmp_path)
