"""Runs the tools for development without the calls that macOS lacks, and as if on Windows."""

import asyncio
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from node.local_node import free_ports, is_free
from quorumq import connect
from quorumq.testing.fixtures import Cluster
from tests.integration.test_cli_dev import dev

pytestmark = pytest.mark.longer


@pytest.fixture(autouse=True)
def like_macos(monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("like_macos")), os.pathsep)


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True)


async def store_a_record(servers, **options):
    async with await connect(servers, **options) as client:
        await client.admin.create_topic("t")
        assert (await client.send("t", b"v")).offset == 0
        assert (await client.admin.list_connections()).connections


@pytest.mark.exhaustive
async def test_dev_serves_and_locks_its_ports_and_its_node_ends_with_it(tmp_path):
    (port,) = free_ports(1, span=201)
    async with dev(f"--port={port}", f"--data-dir={tmp_path}", "--set=workers=auto"):
        await store_a_record(f"127.0.0.1:{port}")
        assert "another `quorumq dev`" in python("-m", "node", "dev", f"--port={port}").stderr
    while not is_free(port):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    log = (tmp_path / "node-1.log").read_text()
    assert "use Linux in production" in log
    assert "Traceback" not in log


@pytest.mark.exhaustive
async def test_the_fixtures_serve_with_tls_and_encryption():
    cluster = Cluster({"nodes": 1, "secure": True, "encrypted": True})
    try:
        await store_a_record(cluster.servers, **cluster.client_options)
        assert await cluster.stop_node(1) == 0
        log = cluster.nodes[1].log_path.read_text()
        assert "use Linux in production" in log
        assert "Traceback" not in log
    finally:
        await cluster.close()


@pytest.mark.exhaustive
async def test_the_production_check_fails_despite_a_memory_limit():
    cluster = Cluster({"nodes": 1, "settings": {"memory_limit": "1GiB"}})
    try:
        servers = f"--server={cluster.servers}"
        result = python("-m", "node", "cluster", "health", "--production", servers)
    finally:
        await cluster.close()
    assert result.returncode == 1
    assert "node 1 cannot measure its memory" in result.stderr


@pytest.mark.exhaustive
@pytest.mark.timeout(600)
async def test_the_demo_passes():
    result = python("-m", "node.cli.demo")
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.exhaustive
async def test_several_workers_are_refused(tmp_path):
    result = python("-m", "node", "serve", "--node-id=1", f"--data-dir={tmp_path}", "--workers=2")
    assert result.returncode == 2
    assert result.stderr.endswith("need Linux; use workers=1, or a container\n")


async def test_windows_is_told_what_to_use():
    result = python("-c", "import sys; sys.platform = 'win32'; import node.__main__")
    assert result.returncode == 1
    assert re.fullmatch(r".* use WSL 2 or a Linux container\.\n", result.stderr)
