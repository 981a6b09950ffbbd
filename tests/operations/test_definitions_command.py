"""Runs `quorumq definitions` against a real node."""

import asyncio
import sys
from subprocess import PIPE

import pytest

from node.local_cluster import LocalCluster


@pytest.mark.exhaustive
@pytest.mark.timeout(400)  # It starts the command line many times.
async def test_exit_codes_report_drift_and_a_missing_confirmation():
    async def quorumq(line, text=""):
        command = sys.executable, "-m", "node", "--server", cluster.servers, *line.split()
        process = await asyncio.create_subprocess_exec(
            *command, stdin=PIPE, stdout=PIPE, stderr=PIPE
        )
        output = await process.communicate(text.encode())
        return process.returncode, b"".join(output).decode()

    async with LocalCluster(1) as cluster:
        assert (await quorumq("definitions apply -", "queues: [{name: jobs}]"))[0] == 0
        await quorumq("produce jobs", "a\nb\nc\n")
        shorter = "queues: [{name: jobs, length_max: 1}]"
        code, said = await quorumq("definitions apply -", shorter)
        assert (code, "deletes 2 messages" in said) == (2, True), said
        code, said = await quorumq("definitions diff -", shorter)
        assert (code, "length_max: (default) -> 1" in said) == (7, True), said
        assert (await quorumq("definitions apply - --yes", shorter))[0] == 0
        _, exported = await quorumq("definitions export -o json")
        assert (await quorumq("definitions diff - --prune", exported))[0] == 0

        assert (await quorumq("definitions apply -", "queues: [{name: idle}]"))[0] == 0
        code, said = await quorumq("definitions apply - --prune", shorter)
        assert (code, "queue idle finds no messages" in said) == (2, True), said
        pruning = "definitions apply - --prune --confirm-empty"
        assert (await quorumq(pruning, "queues: [{name: idle}]"))[0] == 2
        code, said = await quorumq(pruning, shorter)
        assert (code, "- queue idle" in said) == (0, True), said

        replicated = "topics: [{name: t, replication_factor: 3}]"
        rollout = "definitions apply - --during-rollout"
        assert (await quorumq("definitions apply -", replicated))[0] == 4
        assert (await quorumq(rollout, replicated))[0] == 1
        assert (await quorumq(rollout, "queues: [{name: jobs, type: quorum}]"))[0] == 4
