"""Checks that faults reach the workers of a node, and that their crashes are noticed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

from jepsen import cluster, processes

SUPERVISOR = """
import subprocess, sys
worker = [sys.executable, "-c", "print(flush=True); input()", "node.workers"]
for process in [subprocess.Popen([*worker, number]) for number in "01"]:
    process.wait()
"""


def test_workers_are_found_by_number_and_end_with_their_group():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", SUPERVISOR], start_new_session=True, **pipes) as p:
        try:
            assert [p.stdout.readline() for _ in range(2)] == [b"\n", b"\n"]
            workers = processes.worker_pids(p.pid)
            assert sorted(workers) == [0, 1]
            assert {*processes.living_processes(p.pid)} == {p.pid, *workers.values()}
        finally:
            os.killpg(p.pid, signal.SIGKILL)
        processes.wait_until_ended(p.pid)
        assert p.poll() == -signal.SIGKILL


def test_only_a_worker_that_was_not_killed_has_crashed(tmp_path):
    node = cluster.TestedNode(None, 1, program=Path("quorumq"), folder=tmp_path)
    causes = ["was killed by signal 9", "was killed by signal 11", "ended with exit code 1"]
    lines = (f'{{"event": "worker 12 {cause}; it restarts in 0.1 s"}}\n' for cause in causes)
    node.log_path.write_text("".join(lines))
    assert node.worker_crashes() == [f"worker 12 {cause}" for cause in causes[1:]]
