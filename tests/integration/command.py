"""The `quorumq` command, run as a person would."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from typing import Any, NamedTuple

from node.cli.framework import failures
from node.local_cluster import LocalCluster
from tests.integration.forks import run_python

WITHIN_S = 60.0


class Ended(NamedTuple):
    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        assert self.code == failures.OK, self
        return json.loads(self.out)

    @property
    def jsonl(self) -> list[Any]:
        assert self.code == failures.OK, self
        return [json.loads(line) for line in self.out.splitlines()]


_HEED_INTERRUPTS = (
    "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); "
    "os.execv(sys.argv[1], sys.argv[1:])"
)


async def begun(
    cluster: LocalCluster, *arguments: str, stdout: int = asyncio.subprocess.PIPE
) -> asyncio.subprocess.Process:
    """Starts the command in a new interpreter."""
    pipe = asyncio.subprocess.PIPE
    command = (sys.executable, "-m", "node", "--server", cluster.servers, *arguments)
    # Tests run in the background inherit that Ctrl-C is ignored.
    heeding = (sys.executable, "-c", _HEED_INTERRUPTS, *command)
    return await asyncio.create_subprocess_exec(*heeding, stdin=pipe, stdout=stdout, stderr=pipe)


async def quorumq(cluster: LocalCluster, *arguments: str, given: bytes = b"") -> Ended:
    """Runs the command to its end, in a forked process."""
    command = ("-m", "node", "--server", cluster.servers, *arguments)
    ended = await run_python(command, os.environ, given, timeout_s=WITHIN_S)
    return Ended(ended.returncode, ended.stdout, ended.stderr)
