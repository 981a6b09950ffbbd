"""Runs a small comparison of the libraries, without judging its figures."""

import json
import sys

import pytest

from tests.languages.quick_start import succeeds
from tests.tidy.source import ROOT


@pytest.mark.exhaustive
@pytest.mark.language("go")
async def test_the_benchmark_reports_ratios_to_python():
    command = [
        sys.executable,
        "-m",
        "bench",
        "clients",
        "go",
        "--rounds=1",
        "--scale=0.01",
        "--json",
    ]
    line = json.loads((await succeeds(command, ROOT)).splitlines()[-1])
    ours, reference = line["go"], line["python"]
    ratio = ours["drain_per_s"] / reference["drain_per_s"]
    assert ours["drain_ratio"] == pytest.approx(ratio, abs=0.01)
    assert 0 < ours["outage_memory_ratio"] < 1.1


@pytest.mark.exhaustive
async def test_the_benchmark_times_typed_and_traced_values(language):
    arguments = ["values", language, "--rounds=1", "--scale=0.01", "--json"]
    output = await succeeds([sys.executable, "-m", "bench", *arguments], ROOT)
    line = json.loads(output.splitlines()[-1])
    assert line[f"{language} 100000 traced"]["handle_per_s"] > 0
