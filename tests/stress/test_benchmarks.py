"""Every benchmark measures, on real processes, and nothing fails: small runs, no figure judged."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from dataclasses import asdict

import pytest

from bench.compare.backlog import measure_quorumq
from bench.compare.install import build_amqp_client
from bench.compare.results import publish_results, save_backlog
from bench.counts.command import OPERATIONS
from bench.targets import SCENARIOS
from bench.worst_input.command import MODULES


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
@pytest.mark.parametrize("scenario", SCENARIOS)
async def test_a_scenario_measures_what_is_asked_and_nothing_fails(scenario: str) -> None:
    is_huge = scenario in ("transaction-memory", "many-queues", "mqtt-devices")
    scale = "0.001" if is_huge else "0.02"
    small = ["--seconds", "2", "--warmup", "0.5", "--kills", "1", "--scale", scale]
    told = await _bench(scenario, "--json", *small)
    lines = [json.loads(line) for line in told.splitlines()]
    assert len(lines) == len(SCENARIOS[scenario].sizes)
    for line in lines:
        assert line["failures"] == 0
        assert line["ok"] in (True, False), f"a figure is missing of {line['target']}"
        # A few idle polls can cost less than the kernel's counters resolve.
        assert scenario == "sqs-idle" or all(line[figure] > 0 for figure in line["target"])
        assert line["loop_gap_max_ms"] > 0
        machine = line["machine"]
        assert all(machine[figure] > 0 for figure in ("echo_p50_ms", "echo_per_s", "flush_p50_ms"))


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_a_backlog_is_filled_restarted_drained_and_reported(tmp_path) -> None:
    build_amqp_client(tmp_path)
    figures = asdict(await measure_quorumq(tmp_path, 2_345, {}))
    save_backlog(tmp_path, "", {"quorumq": figures})
    assert f"| {figures['peak_rss_mb']:,.0f} |" in publish_results(tmp_path, None)
    del figures["others_cpu_percent"]
    assert min(figures.values()) > 0


async def _bench(*arguments: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "bench", *arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()  # Its nodes end with it.
            await process.wait()
    assert process.returncode == 0, (errors or output).decode()
    return output.decode()


@pytest.mark.exhaustive
@pytest.mark.timeout(300)
async def test_every_operation_is_counted() -> None:
    output = await _bench("counts", "--operations", "50", "--json")
    lines = [json.loads(line) for line in output.splitlines()]
    assert [line.pop("operation") for line in lines] == list(OPERATIONS)
    for roles in lines:
        assert roles["leader"]["python_calls"] > roles["follower"]["python_calls"] > 0
        assert all(counts["allocations"] > 0 for counts in roles.values())


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
@pytest.mark.parametrize("module", MODULES)
async def test_every_worst_input_gets_its_expected_answer(module: str) -> None:
    output = await _bench("worst-input", f"{module}.", "--json")
    lines = [json.loads(line) for line in output.splitlines()]
    assert [line for line in lines if line["failed"]] == []
    assert max(line["hold_ms"] for line in lines) > 0


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
async def test_capacity_is_reported_per_worker() -> None:
    output = await _bench("capacity", "--queues=3", "--rounds=1", "--seconds=2", "--warmup=1", "90")
    delivered, per_worker = map(int, re.findall(r"(\d+)/s (?:delivered|per worker)", output))
    assert per_worker > 0
    assert delivered == pytest.approx(3 * per_worker, abs=2)
