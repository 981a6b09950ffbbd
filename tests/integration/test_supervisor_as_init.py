"""The supervisor as process 1 of a PID namespace, as in a container."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from node.base import startup
from node.local_cluster import LocalCluster
from node.server.workers.parent import PARENT_VARIABLE
from tests.integration.watching import until_none

WITHIN_S = 120.0
UNSHARE = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]


def children_of(pid: int) -> dict[int, str]:
    """Returns command lines by process id. That of a zombie is empty."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            if f"\nPPid:\t{pid}\n" in (process / "status").read_text(errors="replace"):
                found[int(process.name)] = (process / "cmdline").read_text().replace("\0", " ")
    return found


def is_process_1(pid: int) -> bool:
    return bool(re.search(r"^NSpid:.*\t1$", Path(f"/proc/{pid}/status").read_text(), re.MULTILINE))


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
async def test_process_1_reaps_what_it_inherits_and_stops_on_sigterm(monkeypatch) -> None:
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("needs permission to create user and PID namespaces")
    cluster = LocalCluster(1, workers=2)
    node = cluster.nodes[1]
    # The supervisor did not start `sleep`, but is its parent, as it is of every orphan.
    script = f'unset {PARENT_VARIABLE}; sleep 400 & exec "$@"'
    command = [*UNSHARE, "sh", "-c", script, "sh", *node.command_line()]
    monkeypatch.setattr(node, "command_line", lambda: command)
    try:
        await cluster.start(timeout_s=WITHIN_S)
        (supervisor,) = children_of(node.pid)
        assert is_process_1(supervisor)
        children = children_of(supervisor)
        (orphan,) = (pid for pid, line in children.items() if line.startswith("sleep"))
        (worker,) = (pid for pid, line in children.items() if line.endswith("node.workers 1 "))
        for pid in (orphan, worker):
            os.kill(pid, signal.SIGKILL)

        async def is_unsettled() -> bool:
            now = children_of(supervisor)
            return orphan in now or worker in now or len(now) != 2

        await until_none(is_unsettled, within_s=WITHIN_S)
        assert "worker 1 was killed by signal 9" in node.log_path.read_text()
        os.kill(supervisor, signal.SIGTERM)
        assert await node.wait_ended(timeout_s=WITHIN_S) == startup.EXIT_OK
    finally:
        await cluster.close()
