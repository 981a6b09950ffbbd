"""Tests the parts of `bench compare` that need no peer."""

import json
import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest
from click.testing import CliRunner

from bench.cluster import ClusterFailed
from bench.compare.command import compare
from bench.compare.install import AMQP_CLIENT_SOURCES, AMQP_PROTOCOL, PEERS, install_once
from bench.compare.plot import svg
from bench.compare.processes import spawned
from bench.compare.report import ComparisonRow, markdown, with_results
from bench.compare.results import save_run
from bench.compare.rounds import Schedule, alternate, selected_workloads
from bench.compare.targets import RELATIVE_SPEEDS_MIN
from bench.compare.workloads import DrainTimer
from bench.usage import CpuMeter
from tests.tidy.source import ROOT

WIN = ComparisonRow("Bulk", "records/s", "A <&> B", [2000, 8000, 3000], [1000, 1000, 3000])
LOSS = ComparisonRow("Single", "ms", "C", [3.0], [1.5], client="pika")


def test_the_table_pairs_rounds_and_marks_higher_latency_as_a_loss() -> None:
    win, loss = markdown([WIN, LOSS], []).splitlines()[2:4]
    assert win.endswith("| 2,000 | 1,000 | 3 | 2.00 (1.00 to 8.00) |  |")
    assert loss == "| Single | C | pika | ms | 3.00 | 1.50 | 1 | 0.50, **slower** |  |"


def test_the_figures_of_a_row_have_its_ratio_in_an_even_number_of_rounds() -> None:
    row = replace(WIN, ours=[90, 30, 40, 10], theirs=[10, 10, 20, 10])
    assert "| 40 | 20 | 4 | 2.00 (1.00 to 9.00) |" in markdown([row], [])


def test_the_table_shows_the_cpu_and_an_undecided_target() -> None:
    row = replace(WIN, target=1.5, our_cpu_us=[1.0, 2.5, 9.0], their_cpu_us=[1200.4])
    line = markdown([row], []).splitlines()[2]
    assert "| 2,000 (2.5) | 1,000 (1,200) |" in line
    assert line.endswith("| ≥ 1.5: undecided |")


@pytest.mark.parametrize(("rounds", "ranks"), [(1, (1, 1)), (7, (1, 7)), (8, (2, 7)), (11, (3, 9))])
def test_the_interval_has_the_ranks_of_the_sign_test(rounds, ranks) -> None:
    assert replace(WIN, ours=[*range(rounds, 0, -1)], theirs=[1] * rounds).interval == ranks


def test_the_cpu_meter_divides_by_the_messages_and_reports_once() -> None:
    meter = CpuMeter(lambda: [os.getpid()])
    began = time.process_time()
    meter.start()
    while time.process_time() - began < 0.1:
        pass
    meter.stop(1000)
    used_us = 1e6 * (time.process_time() - began)
    assert meter.take_us_per_message() == pytest.approx(used_us / 1000, rel=0.5)
    assert meter.take_us_per_message() is None


@pytest.mark.parametrize(("target", "shown"), [(0.5, "≥ 0.5"), (1 / 1.6, "≥ 0.625: **missed**")])
def test_the_table_marks_a_missed_target(target: float, shown: str) -> None:
    assert markdown([replace(LOSS, target=target)], []).splitlines()[2].endswith(f"| {shown} |")


def test_every_target_belongs_to_a_workload() -> None:
    for peer, targets in RELATIVE_SPEEDS_MIN.items():
        assert {workload.name for workload in selected_workloads(peer, [*targets])} == {*targets}


def test_a_workload_that_the_peer_lacks_is_rejected() -> None:
    result = CliRunner().invoke(compare, ["floor", "--workload", "get"])
    assert result.exit_code == 2
    assert "floor has only single" in result.output


def test_a_folder_without_a_broker_is_not_compared(tmp_path: Path) -> None:
    result = CliRunner().invoke(compare, ["rabbitmq", "--checkout", str(tmp_path)])
    assert result.exit_code == 2
    assert "is not a checkout" in result.output


def test_a_partial_run_keeps_the_other_saved_rows(tmp_path: Path) -> None:
    path = tmp_path / "peer.json"
    save_run(path, "All.", [WIN, LOSS])
    save_run(path, "One.", [replace(WIN, ours=[1, 2, 3])])
    saved = json.loads(path.read_text())
    assert [row["ours"] for row in saved["rows"]] == [[1, 2, 3], LOSS.ours]
    assert saved["conditions"] == "All. For *Bulk*: One."
    save_run(path, "Again.", [WIN, LOSS])
    assert json.loads(path.read_text())["conditions"] == "Again."


def test_the_plot_mirrors_a_win_and_an_equal_loss() -> None:
    plot = ElementTree.fromstring(svg([WIN, LOSS]))
    _, win, loss = (rectangle.attrib for rectangle in plot.findall("{*}rect"))
    assert win["width"] == loss["width"]
    assert int(loss["x"]) + int(loss["width"]) == int(win["x"])
    assert WIN.peer in plot.itertext()


def test_new_results_replace_only_the_previous_results() -> None:
    page = (ROOT / "docs/reference/performance.md").read_text("utf-8")
    updated = with_results(with_results(page, "OLD\n"), "NEW\n")
    assert updated == with_results(page, "NEW\n")
    before, after = updated.split("\nNEW\n\n")
    assert page.startswith(before)
    assert page.endswith(after)


def test_a_page_without_markers_is_rejected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("text")
    result = CliRunner().invoke(compare, ["--report-only", "--page", str(page)])
    assert result.exit_code == 2
    assert "must contain" in result.output
    assert page.read_text() == "text"


async def compared(figures, rounds, rounds_max):
    turns = iter(figures)

    async def measure(_driver: object, _seconds: float) -> float:
        return next(turns)

    workload = SimpleNamespace(name="turn", title="Turn", unit="", measure=measure)
    drivers = [SimpleNamespace(name=name, cpu=CpuMeter(list)) for name in "ab"]
    (row,) = await alternate("peer", workload, drivers, Schedule(rounds, rounds_max, 1, 0))
    return row


async def test_the_order_of_brokers_reverses_after_each_round() -> None:
    row = await compared(range(1, 7), 3, 3)
    assert (row.ours, row.theirs) == ([1, 4, 5], [2, 3, 6])


async def test_rounds_are_added_until_an_outlier_leaves_the_interval() -> None:
    wins = [2, 1, 1, 2] * 10
    assert len((await compared(wins, 5, 20)).ours) == 5
    assert len((await compared([0.5, *wins[1:]], 5, 20)).ours) == 8


def test_a_drain_is_timed_without_its_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    timer = DrainTimer(100)
    for job in range(1, 101):
        monkeypatch.setattr("bench.compare.workloads.perf_counter", lambda job=job: job**2)
        assert not timer.drained.is_set()
        timer.count_job()
    assert timer.drained.is_set()
    assert (timer.timed_jobs, timer.seconds) == (80, 90**2 - 10**2)


def test_only_a_failed_installation_is_repeated(tmp_path: Path) -> None:
    folder = tmp_path / "peer"
    with pytest.raises(ClusterFailed, match="exited with code 3"):
        install_once(folder, ["sh", "-c", 'mkdir "$0"; exit 3', str(folder)])
    install_once(folder, ["mkdir", str(folder)])
    install_once(folder, ["false"])
    assert list(tmp_path.iterdir()) == [folder]


def test_an_unknown_folder_is_not_overwritten(tmp_path: Path) -> None:
    with pytest.raises(ClusterFailed, match="not installed by this command"):
        install_once(tmp_path, ["true"])


async def test_a_process_is_killed_on_exit(tmp_path: Path) -> None:
    command = [sys.executable, "-uc", "import signal; print('ready'); signal.pause()"]
    with spawned(command, tmp_path / "node.log", {}) as node:
        await node.logged("ready")
    assert node.process.returncode == -9


async def test_a_failed_start_reports_the_output(tmp_path: Path) -> None:
    with (
        spawned(["echo", "disk full"], tmp_path / "node.log", {}) as node,
        pytest.raises(ClusterFailed, match="disk full"),
    ):
        await node.logged("ready")


def test_the_reported_amqp_client_is_the_one_that_is_built() -> None:
    release = PEERS[AMQP_PROTOCOL]
    module = (AMQP_CLIENT_SOURCES / "go.mod").read_text()
    assert f"/{release.client} v{release.client_version}\n" in module
