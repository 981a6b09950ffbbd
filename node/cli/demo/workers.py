"""Starts, kills and stops the processes that consume the queue subscription of the demo."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Self

from node.cli.demo.errors import DemoFailed, within
from node.cli.demo.tally import Tally, Work, judge
from node.cli.demo.worker import PARTITIONS

WORKERS = 3
_STOP_S = 20.0


class Workers:
    """Runs the workers within an `async with` block. Their tallies are in `folder`, and have room
    for `records` records."""

    def __init__(self, servers: str, folder: Path, *, records: int) -> None:
        self.killed = ""
        self._servers = servers
        self._folder = folder
        self._records = records
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._tallies: dict[str, Tally] = {}

    async def __aenter__(self) -> Self:
        for number in range(1, WORKERS + 1):
            name = f"worker-{number}"
            path = self._folder / name
            self._tallies[name] = Tally(path, partitions=PARTITIONS, records=self._records)
            arguments = (self._servers, name, str(path), str(self._records))
            self._processes[name] = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "node.cli.demo.worker", *arguments),
                stdin=asyncio.subprocess.PIPE,
                start_new_session=True,  # Ctrl-C is for the demo, whose end they notice
            )
        return self

    async def __aexit__(self, *_error: object) -> None:
        for process in self._processes.values():
            if process.returncode is None:
                process.kill()
            await process.wait()

    def finished_count(self) -> int:
        """Records that were finished; one that two workers finished counts twice."""
        return sum(tally.finished_count() for tally in self._tallies.values())

    async def kill_one(self) -> str:
        """Kills the last worker, and returns its name."""
        self.killed, process = list(self._processes.items())[-1]
        process.kill()
        await process.wait()
        return self.killed

    async def stop(self) -> Work:
        """Stops the surviving workers, and adds up the tallies. Raises DemoFailed."""
        for name, process in self._processes.items():
            if name == self.killed:
                continue
            assert process.stdin is not None
            process.stdin.close()
            await within(_STOP_S, process.wait(), f"{name} did not end")
            if code := process.returncode:
                raise DemoFailed(f"{name} ended with exit code {code}")
        survivors = [tally for name, tally in self._tallies.items() if name != self.killed]
        return judge(survivors, [self._tallies[self.killed]] if self.killed else [])
