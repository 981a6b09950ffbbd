"""A run ends even if one of its clients never does."""

import asyncio
import subprocess
import sys

import pytest

from jepsen.cluster import NodeFailed
from jepsen.installation import REPOSITORY
from jepsen.watchdog import require_progress

STUCK_CLIENT = """
import asyncio, threading
from jepsen.clients.client_thread import ClientThread

async def main():
    thread = ClientThread()
    assert await thread.call(lambda: 7) == 7
    await thread.close(threading.Event().wait, timeout_s=0.01)

asyncio.run(main())
"""

STUCK_RUN = """
import asyncio
from jepsen.watchdog import limit_process

async def stuck_operation():
    await asyncio.Event().wait()

async def main():
    limit_process(2)
    await stuck_operation()

asyncio.run(main())
"""


def run(program):
    command = [sys.executable, "-c", program]
    return subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=60)


def test_a_client_that_never_closes_is_abandoned():
    ended = run(STUCK_CLIENT)
    assert ended.returncode == 0
    assert "is abandoned" in ended.stderr


def test_a_run_that_hangs_fails_and_names_the_operation():
    ended = run(STUCK_RUN)
    assert ended.returncode == 1
    assert "stuck_operation" in ended.stderr


async def test_a_run_that_cannot_start_names_the_late_workloads():
    working, stuck = asyncio.Event(), asyncio.Event()
    working.set()
    starts = {"log": working.wait(), "amqp": stuck.wait(), "redis": stuck.wait()}
    with pytest.raises(NodeFailed, match=r"^amqp, redis made too little progress"):
        await require_progress(starts, within_s=0.01)
