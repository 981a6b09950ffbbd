"""Checks that an installed client or server works, using a real node."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import quorumq
from node.local_node import free_ports
from tests.install.environments import Environment, variables

_IMPORT_EVERYTHING = """
import importlib, importlib.util, pkgutil

# These modules are optional. Each may lack the package named here, and nothing else.
EXTRAS = {
    "node.store.objects.s3": "boto3",
    "node.api.auth.providers.ldap": "sansldap",
    "node.api.auth.providers.ldap_account": "sansldap",
    "node.api.auth.providers.ldap_binds": "sansldap",
    "node.api.auth.providers.ldap_connection": "sansldap",
    "node.api.auth.providers.ldap_memberships": "sansldap",
    "node.protocols.sources.drains.sqs": "botocore",
    **{
        f"node.protocols.sources.redis.{name}": "redis"
        for name in ("driver", "link", "replies", "stream", "watch")
    },
    "quorumq.otel": "opentelemetry",
    "quorumq.pydantic_values": "pydantic",
    "quorumq.testing.fixtures": "pytest",
}

for name in ("bench", "clients", "cluster", "jepsen", "node", "quorumq", "tests"):
    if spec := importlib.util.find_spec(name):
        print(name)
        for module in pkgutil.walk_packages(spec.submodule_search_locations, f"{name}."):
            try:
                importlib.import_module(module.name)
            except ImportError as error:
                missing = (error.__cause__ or error).name
                if module.name not in EXTRAS or missing != EXTRAS[module.name]:
                    raise
"""
_PRODUCE_AND_READ = """
import asyncio, sys, quorumq

async def main():
    print(quorumq.__version__)
    async with quorumq.connect(sys.argv[1]) as client:
        await client.admin.create_topic("orders")
        async with client.producer("orders") as producer:
            await producer.send_and_wait(b"2 teapots")
        async for record in client.reader("orders", follow=False):
            print(record.value.decode())

asyncio.run(main())
"""


def wait_until(condition: Callable[[], object], *processes: subprocess.Popen[bytes]) -> None:
    """Polls the condition, and fails at once if one of the processes exits."""
    deadline = time.monotonic() + 120
    while not condition():
        assert all(process.poll() is None for process in processes), processes
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.05)


@contextlib.contextmanager
def running(*command: str | Path, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command in the folder of its `output` file until the block ends."""
    with output.open("w") as file:
        process = subprocess.Popen(
            command, cwd=output.parent, env=variables(), stdin=subprocess.DEVNULL, stdout=file
        )
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(timeout=60)
        finally:
            process.kill()


def _get(url: str) -> bytes | None:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(url, timeout=30) as response:
            return bytes(response.read())
    except OSError:
        return None


@contextlib.contextmanager
def _serving(*program: str | Path, folder: Path) -> Iterator[str]:
    client, peer, metrics, http = (f"127.0.0.1:{port}" for port in free_ports(4))
    listen = (f"--listen={client}", f"--peer-listen={peer}", f"--metrics-listen={metrics}")
    serve = ("serve", "--node-id=1", f"--data-dir={folder / 'data'}", *listen)
    with running(*program, *serve, f"--http-listen={http}", output=folder / "node.out") as node:
        wait_until(lambda: _get(f"http://{metrics}/readyz") is not None, node)
        yield client
        for path in ("", "app.js", "vendor/preact.js", "vendor/uplot.LICENSE.txt"):
            assert _get(f"http://{http}/{path}"), f"the console lacks /{path}"
        assert f'"{quorumq.__version__}"'.encode() in (_get(f"http://{metrics}/metrics") or b"")
    assert node.returncode == 0


def _check_library(environment: Environment, endpoint: str) -> None:
    printed = environment.run("python", "-c", _PRODUCE_AND_READ, endpoint)
    assert printed == f"{quorumq.__version__}\n2 teapots\n"


def check_client(environment: Environment) -> None:
    """Checks that only the client is installed, and that it works with the checkout's server."""
    assert environment.run("python", "-c", _IMPORT_EVERYTHING).split() == ["quorumq"]
    with _serving(sys.executable, "-m", "node", folder=environment.folder) as endpoint:
        _check_library(environment, endpoint)


def check_server(environment: Environment) -> None:
    """Checks the installed server, command and client against each other."""
    packages = environment.run("python", "-c", _IMPORT_EVERYTHING).split()
    assert packages == ["cluster", "node", "quorumq"]
    assert "serve" in environment.run("quorumq", "--help")
    with _serving(environment.bin / "quorumq", folder=environment.folder) as endpoint:
        _check_library(environment, endpoint)
        command = ("quorumq", "--server", endpoint)
        environment.run(*command, "produce", "orders", stdin="1 kettle\n")
        assert environment.run(*command, "read", "orders", "--value") == "2 teapots\n1 kettle\n"
        assert "orders" in environment.run(*command, "topic", "list")
        for mistake in (["topics"], ["topic", "create"], ["read", "--no-such-option"]):
            _check_usage_error(environment, "--server", endpoint, *mistake)


def _check_usage_error(environment: Environment, *arguments: str) -> None:
    """Checks the handling of click's exceptions, which differ between its versions."""
    command = (environment.bin / "quorumq", *arguments)
    done = subprocess.run(command, env=variables(), capture_output=True, text=True)
    assert done.returncode == 2, done.stderr
    assert "Traceback" not in done.stderr
