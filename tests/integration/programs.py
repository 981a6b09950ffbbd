"""Runs short client programs as processes of their own."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import suppress
from subprocess import PIPE
from textwrap import dedent

from quorumq import Client

PRELUDE = """
import asyncio, gc, multiprocessing, os, sys, time, warnings
import quorumq
from quorumq import blocking
fork = multiprocessing.get_context("fork")
# Python warns of every fork of a process that has threads.
warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
"""


def environment(servers: str) -> dict[str, str]:
    """Returns a user's environment, without the setting that importing quorumq has made here."""
    inherited = {k: v for k, v in os.environ.items() if k != "GRPC_ENABLE_FORK_SUPPORT"}
    return inherited | {"QUORUMQ_SERVERS": servers}


async def run_program(servers: str, topic: str, source: str, *, first: str = "") -> str:
    """Runs `source` with `topic` defined, expects exit code 0, and returns its standard error.

    `first` runs before quorumq is imported."""
    program = f"{first}{PRELUDE}topic = {topic!r}\n{dedent(source)}"
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, env=environment(servers), stderr=PIPE, process_group=0
    )
    try:
        async with asyncio.timeout(100):
            _, errors = await process.communicate()
    except BaseException:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        raise
    assert process.returncode == 0, errors.decode()
    return errors.decode()


async def stored_values(client: Client, topic: str) -> list[bytes]:
    """Returns the values of all partitions, sorted."""
    return sorted([record.value or b"" async for record in client.reader(topic, follow=False)])
