"""Runs go-redis, ioredis, Lettuce, FastStream, Socket.IO and redis-cli against three nodes."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from bench.compare.redis_server import install_redis
from tests.kafka.java_tools import JAVA
from tests.kafka.programs import output_of
from tests.operations.programs import CACHE

FOLDER = Path(__file__).parent
BUILD = FOLDER / "build"


@pytest.mark.exhaustive
def test_go_redis_passes(addresses) -> None:
    shown = output_of(BUILD / "go-redis", "-test.v", REDIS_NODES=",".join(addresses))
    assert shown.count("--- PASS") == 4


def test_ioredis_passes(addresses) -> None:
    command = ("node", "--test-reporter=tap", FOLDER / "javascript/ioredis.test.js")
    shown = output_of(*command, REDIS_NODES=",".join(addresses))
    assert sum(line.startswith("ok ") for line in shown.splitlines()) == 4


def test_the_streams_adapter_of_socket_io_passes(addresses) -> None:
    command = ("node", "--test-reporter=tap", FOLDER / "javascript/socket-io.test.js")
    shown = output_of(*command, REDIS_NODES=",".join(addresses))
    assert sum(line.startswith("ok ") for line in shown.splitlines()) == 2


@pytest.mark.exhaustive
def test_lettuce_passes(addresses) -> None:
    command = (*JAVA, "-cp", f"{BUILD}/classes:{BUILD}/jars/*", "LettuceChecks")
    shown = output_of(*command, ",".join(addresses))
    assert shown.splitlines() == ["ranges", "blocking reads", "groups", "pipelines"]


def test_faststream_subscribes_and_answers_requests(addresses, clients, key) -> None:
    urls = [f"redis://{address}" for address in addresses[:2]]
    command = (sys.executable, FOLDER / "faststream_app.py", *urls, key)
    shown = output_of(*command, PYTHONPATH=str(CACHE / "faststream"))
    receipts = ["charged tea", "charged cups", "charged kettle"]
    assert shown.splitlines() == [*receipts, "tea costs 3", "cups costs 4"]
    # The application may stop before it has acknowledged the last order.
    assert clients[2].xpending(key, "workers")["pending"] <= 1


def test_redis_cli_runs_commands_scans_and_loads_in_bulk(addresses, key) -> None:
    def cli(node: int, *arguments: str, text: str = "") -> list[str]:
        command = (install_redis(CACHE) / "redis-cli", "-u", f"redis://{addresses[node]}")
        return output_of(*command, *arguments, text=text).split()

    assert cli(0, "PING") == ["PONG"]
    assert cli(0, "XADD", key, "1-1", "item", "tea") == ["1-1"]
    script = f"MULTI\nXADD {key} 2-1 item cups\nEXEC\nXGROUP CREATE {key} workers 1-1\n"
    assert cli(1, text=script) == ["OK", "QUEUED", "2-1", "OK"]
    read = ("XREADGROUP", "GROUP", "workers", "ann", "BLOCK", "0", "STREAMS", key, ">")
    assert cli(2, "-3", "--json", *read) == [f'{{"{key}":[["2-1",["item","cups"]]]}}']
    assert cli(0, "XAUTOCLAIM", key, "workers", "bob", "0", "0", "JUSTID") == ["0-0", "2-1"]
    loaded = cli(1, "--pipe", text=f"XADD {key} * item tea\r\n" * 500)
    assert loaded[-4:] == ["errors:", "0,", "replies:", "500"]
    assert cli(2, "XLEN", key) == ["502"]
    assert cli(0, "--scan", "--pattern", f"{key}*") == [key]
