"""Checks that extreme input is refused clearly by a process with limited memory and CPU time."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.fuzz.extreme_input import cases
from tests.tidy.source import ROOT


@pytest.mark.longer
def test_each_case_gets_a_short_error_that_names_the_cause() -> None:
    command = [sys.executable, "-m", "tests.fuzz.extreme_input"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-300:] + done.stderr
    results = [json.loads(line) for line in done.stdout.splitlines()]
    assert [result["case"] for result in results] == list(cases())
    for result in results:
        assert result["expected"] in result["outcome"], result
        assert len(result["outcome"]) < 300, result
        # protobuf and zstd report a failed allocation with the same exception as bad input.
        assert "memory" not in result["outcome"].lower().replace("too much memory", ""), result
        assert "alloc" not in result["outcome"].lower(), result
