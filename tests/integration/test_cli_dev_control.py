"""`quorumq dev --control`, which the test helpers of all libraries start."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from node.cli import root
from node.cli.framework import failures
from node.local_node import is_process_alive
from quorumq import connect

pytestmark = pytest.mark.longer


@asynccontextmanager
async def controlled(folder: Path, *arguments: str, stdin: int = PIPE) -> AsyncIterator[Process]:
    # These variables describe another cluster.
    foreign = {"QUORUMQ_TOKEN": "other", "QUORUMQ_CONFIG": str(folder / "missing.toml")}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "node", "dev", "--control", *arguments),
        stdin=stdin,
        stdout=PIPE,
        stderr=PIPE,
        env={**os.environ, **foreign, "TMPDIR": str(folder)},
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def test_it_is_ready_with_its_definitions_and_ends_with_its_input(tmp_path):
    file = tmp_path / "broker.yaml"
    file.write_text("topics: [{name: orders}]")
    async with controlled(tmp_path, "--secure", "--definitions", str(file)) as process:
        ready = json.loads(await process.stdout.readline())
        variables = ready["client_environment"]
        async with connect(
            ready["servers"],
            ca_file=variables["QUORUMQ_CA_FILE"],
            token_file=variables["QUORUMQ_TOKEN_FILE"],
        ) as client:
            assert (await client.send("orders", b"first")).topic == "orders"
        process.stdin.close()
        assert await process.wait() == 0
    assert not is_process_alive(ready["nodes"]["1"]["pid"])
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.exhaustive
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
async def test_it_ends_at_a_signal_and_says_so(tmp_path, number):
    async with controlled(tmp_path) as process:
        ready = json.loads(await process.stdout.readline())
        process.send_signal(number)
        assert json.loads(await process.stdout.readline()) == {"ok": True, "ends": number.name}
        assert await process.wait() == 0
    assert not is_process_alive(ready["nodes"]["1"]["pid"])
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
async def test_it_leaves_nothing_without_input(tmp_path):
    async with controlled(tmp_path, stdin=DEVNULL) as process:
        _, errors = await process.communicate()
    assert process.returncode == 0, errors
    assert not list(tmp_path.iterdir())


@pytest.mark.exhaustive
async def test_refused_definitions_end_it_with_the_cause(tmp_path):
    file = tmp_path / "broker.yaml"
    file.write_text("subscriptions: [{name: billing, topic: missing, kind: queue}]")
    async with controlled(tmp_path, "--definitions", str(file)) as process:
        output, errors = await process.communicate()
    assert (process.returncode != 0, output) == (True, b"")
    assert "missing" in errors.decode()
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize("option", ["--port=9400", "--data-dir=d", "--host=127.0.0.1", "--standby"])
def test_options_that_it_would_ignore_are_refused(option, capsys):
    assert root.run(["dev", "--control", option]) == failures.USAGE
    assert f"cannot be combined with {option.partition('=')[0]}" in capsys.readouterr().err
