"""Tests the arithmetic and the options of `bench counts`."""

from pathlib import Path

from click.testing import CliRunner

from bench.counts.command import counts
from bench.counts.measurement import per_operation


def test_idle_work_is_subtracted_for_the_duration_of_the_pass() -> None:
    busy = {"seconds": 4.0, "python_calls": 1_400, "tasks": 10, "timers": 70}
    idle = {"seconds": 2.0, "python_calls": 200, "timers": 40}
    assert per_operation(busy, idle, 10) == {"python_calls": 100, "tasks": 1, "timers": 0}


def test_a_folder_that_is_no_checkout_is_rejected(tmp_path: Path) -> None:
    result = CliRunner().invoke(counts, ["--checkout", str(tmp_path)])
    assert result.exit_code == 2
    assert "is not a checkout" in result.output
