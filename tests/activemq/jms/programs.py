"""Runs the programs in `java/src/`, which are built for both generations of the JMS client."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from uuid import uuid4

from tests.kafka.java_tools import JAVA

_FOLDER = Path(__file__).parents[1]
_TIMEOUT_S = 600
# activemq-client 6 implements jakarta.jms, and 5.19 implements javax.jms.
APIS = ("jakarta", "javax")
PASSED = "passed"


def scenarios_in(*classes: str) -> list[str]:
    sources = {name: (_FOLDER / f"java/src/{name}.java").read_text("utf-8") for name in classes}
    pattern = re.compile(r"@Scenario\s+static void (\w+)")
    return [f"{name}.{method}" for name in classes for method in pattern.findall(sources[name])]


# These pass on ActiveMQ too. The classes with the longest waits come first.
PORTABLE = scenarios_in(
    *("Connections", "Acknowledgements", "Schedules", "SpringApplications", "Transactions"),
    *("Queues", "Dispatch", "Topics", "Routing", "Replies", "Messages"),
)


def java_command(api: str, program: str, *arguments: str) -> list[str]:
    path = f"{_FOLDER}/build/{api}/classes:{_FOLDER}/build/{api}/jars/*"
    options = ["-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-Dstdout.encoding=UTF-8"]
    return [*JAVA, *options, "-cp", path, program, *arguments]


def run_scenarios(
    api: str, urls: Sequence[str], names: Sequence[str], **variables: str
) -> dict[str, str]:
    """Runs scenarios in one JVM, and returns PASSED or a stack trace for each name."""
    done = subprocess.run(
        java_command(api, "ScenarioRunner", ",".join(urls), f"t{uuid4().hex[:8]}", *names),
        env={"PATH": os.environ["PATH"], **variables},
        capture_output=True,
        encoding="utf-8",
        timeout=_TIMEOUT_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    outcomes = re.findall(r"^(\S+)\n((?: .*\n)+)", done.stdout, re.MULTILINE)
    return {name: outcome.strip() for name, outcome in outcomes}


async def survive_failover(
    api: str, url: str, name: str, kill: Callable[[str], Awaitable[None]]
) -> None:
    """Runs an application, and calls `kill` with the address of its node while it is busy."""
    process = await asyncio.create_subprocess_exec(
        *java_command(api, "FailoverApplication", url, name),
        env={"PATH": os.environ["PATH"]},
        stdout=subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            address = (await process.stdout.readline()).decode().strip()
            assert address, "the application failed before its node was killed"
            await kill(address)
            assert await process.stdout.read() == b"nothing was lost\n"
            assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
