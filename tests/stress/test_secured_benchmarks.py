"""Runs small benchmarks on secured clusters, without judging their figures."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

from bench.cluster import LaunchedCluster
from quorumq.errors import PermissionDenied

SMALL = ("--seconds", "1", "--warmup", "0.2", "--nodes", "1")


def measured(*arguments: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "bench", *arguments, "--json", *SMALL]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    line: dict[str, Any] = json.loads(done.stdout)
    return line


@pytest.mark.exhaustive
async def test_scenarios_run_as_a_user_who_is_subject_to_acls() -> None:
    async with (
        LaunchedCluster(nodes=1, secure=True) as cluster,
        await cluster.access.connect(cluster.servers) as client,
    ):
        caller = await client.security.whoami()
        assert (caller.method, caller.auth_mode, caller.unrestricted) == (
            "token",
            "required",
            False,
        )
        with pytest.raises(PermissionDenied):
            await client.admin.create_topic("other/topic", replication_factor=1)


@pytest.mark.exhaustive
def test_generated_stubs_get_the_credentials() -> None:
    line = measured("unary", "--secure")
    assert (line["config"]["secure"], line["failures"]) == (True, 0)
    assert line["records_per_s"] > 0


@pytest.mark.exhaustive
def test_the_cost_of_security_is_secured_over_plaintext_throughput() -> None:
    line = measured("security-cost", "produce", "--rounds", "1")
    (secured,), (plaintext,) = line["secured"]["records_per_s"], line["plaintext"]["records_per_s"]
    assert line["ratio"] == round(secured / plaintext, 3) > 0
