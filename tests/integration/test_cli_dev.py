"""`quorumq dev`: startup, node failures, restarts and shutdown."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from confluent_kafka.admin import AdminClient

from node.cli import root
from node.cli.nodes.dev_directory import (
    DEFAULT_PORT,
    OPTIONAL_PORT_OFFSETS,
    PORT_MAX,
    STANDBY_PORT_OFFSET,
    DevLayout,
    resolve_layout,
    save_layout,
)
from node.local_node import free_ports, is_free, is_process_alive
from quorumq import DEFAULT_SERVERS, connect
from quorumq.errors import Unauthenticated
from tests.integration.forks import run_python
from tests.integration.watching import until_none

pytestmark = pytest.mark.longer


@pytest.fixture
def port() -> int:
    return next(
        first
        for first in free_ports(20)
        if first <= PORT_MAX
        and all(is_free(first + offset) for offset in OPTIONAL_PORT_OFFSETS.values())
        and all(is_free(p) for i in (1, 2, 3) for p in DevLayout(3, first).ports(i).values())
    )


async def output_until(process: Process, text: str) -> str:
    assert process.stdout is not None
    return (await process.stdout.readuntil(text.encode())).decode()


@asynccontextmanager
async def dev(*arguments: str, cwd: Path | None = None) -> AsyncIterator[tuple[Process, str]]:
    command = (sys.executable, "-P", "-m", "node", "dev", *arguments)
    process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, cwd=cwd)
    try:
        yield process, await output_until(process, "Ctrl-C")
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def lists_queues(url: str) -> bool:
    async with aiohttp.request("POST", url, data={"Action": "ListQueues"}) as response:
        return "<ListQueuesResponse" in await response.text()


async def test_default_ports_match_the_client_library() -> None:
    ports = [DevLayout(3, DEFAULT_PORT).ports(i)["listen"] for i in (1, 2, 3)]
    assert tuple(f"127.0.0.1:{port}" for port in ports) == DEFAULT_SERVERS


async def test_one_temporary_node(port: int, tmp_path: Path) -> None:
    (tmp_path / "cluster.py").write_text("raise SystemExit('imported from the working directory')")
    protocols = ("--kafka", "--amqp", "--activemq", "--mqtt")
    async with dev(f"--port={port}", *protocols, cwd=tmp_path) as (process, banner):
        directory = Path(re.findall(r"logs: (\S+)", banner)[0])
        async with await connect(f"127.0.0.1:{port}") as client:
            await client.admin.create_topic("t")
            assert (await client.send("t", b"v")).offset == 0
        assert f"Console: http://127.0.0.1:{port + 80}/\n" in banner
        async with aiohttp.request("GET", f"http://127.0.0.1:{port + 80}/") as page:
            assert (page.status, page.content_type) == (200, "text/html")
        assert f"AWS_ENDPOINT_URL_SQS=http://127.0.0.1:{port + 60}\n" in banner
        assert f"AWS_ENDPOINT_URL_SNS=http://127.0.0.1:{port + 60}\n" in banner
        assert await lists_queues(f"http://127.0.0.1:{port + 60}")
        assert f"bootstrap.servers=127.0.0.1:{port + 40}\n" in banner
        kafka = AdminClient({"bootstrap.servers": f"127.0.0.1:{port + 40}"})
        assert list((await asyncio.to_thread(kafka.list_topics, timeout=30)).topics) == ["t"]
        del kafka
        assert f"  amqp://127.0.0.1:{port + 20}/%2F\n" in banner
        assert f"  failover:(tcp://127.0.0.1:{port + 180})\n" in banner
        assert f"  stomp://127.0.0.1:{port + 140}  ws://127.0.0.1:{port + 160}\n" in banner
        assert f"  mqtt://127.0.0.1:{port + 220}  ws://127.0.0.1:{port + 240}\n" in banner
        assert not any(is_free(port + offset) for offset in (20, 140, 160, 180, 220, 240))
        assert directory.exists()
        process.send_signal(signal.SIGINT)
        assert await process.wait() == 0
    assert not directory.exists()
    assert is_free(port)


@pytest.mark.exhaustive
async def test_all_protocols_listen_on_the_given_host(port: int) -> None:
    host = "127.0.0.2"
    async with dev(f"--port={port}", f"--host={host}", "--all") as (process, banner):
        assert f"  export QUORUMQ_SERVERS={host}:{port}\n" in banner
        ports = [port, *(port + offset for offset in OPTIONAL_PORT_OFFSETS.values())]
        assert not any(is_free(one, host) for one in ports)
        assert all(map(is_free, ports))
        async with await connect(f"{host}:{port}") as client:
            (node,) = (await client.admin.metadata()).nodes
        assert node.client_endpoint == f"{host}:{port}"
        process.send_signal(signal.SIGINT)
        assert await process.wait() == 0


@pytest.mark.parametrize("host", ["192.0.2.1", "a b", ""])
async def test_the_host_must_be_an_address_of_this_machine(
    host: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert root.run(["dev", f"--host={host}"]) == 2
    assert "is not an address of this machine" in capsys.readouterr().err


@pytest.mark.exhaustive
async def test_optional_listeners_move_if_their_port_is_taken_and_can_be_disabled(
    port: int,
) -> None:
    with (
        socket.create_server(("127.0.0.1", port + 80)),
        socket.create_server(("127.0.0.1", port + 60)),
    ):
        async with dev(f"--port={port}") as (process, banner):
            (url,) = re.findall(r"Console: (\S+)", banner)
            assert f":{port + 80}/" not in url
            async with aiohttp.request("GET", f"{url}api/v1/session") as response:
                assert (await response.json())["node_id"] == 1
            (url,) = re.findall(r"AWS_ENDPOINT_URL_SQS=(\S+)", banner)
            assert not url.endswith(f":{port + 60}")
            assert await lists_queues(url)
            process.send_signal(signal.SIGINT)
            await process.wait()
    async with dev(f"--port={port}", "--set=http_listen=", "--set=sqs_listen=") as (
        process,
        banner,
    ):
        assert "Console" not in banner
        assert "SQS" not in banner
        assert "Kafka" not in banner
        assert "AMQP" not in banner
        assert "MQTT" not in banner
        assert is_free(port + 60)
        assert is_free(port + 80)
        process.send_signal(signal.SIGINT)
        await process.wait()


@pytest.mark.exhaustive
async def test_a_secure_cluster_stays_secure_after_a_restart(port: int, tmp_path: Path) -> None:
    for offset, options in enumerate((["--secure", f"--port={port}"], [])):
        async with dev(f"--data-dir={tmp_path}", *options) as (process, banner):
            told = dict(re.findall(r"export QUORUMQ_(\w+)=(\S+)", banner))
            servers, ca_file, token_file = told["SERVERS"], told["CA_FILE"], told["TOKEN_FILE"]
            assert "https://" in banner
            async with connect(servers, ca_file=ca_file, token_file=token_file) as client:
                await client.admin.create_topic("t")
                assert (await client.send("t", b"v")).offset == offset
            with pytest.raises(Unauthenticated):
                async with connect(servers, ca_file=ca_file) as anonymous:
                    await anonymous.admin.list_topics()
            process.send_signal(signal.SIGINT)
            assert await process.wait() == 0


@pytest.mark.exhaustive
async def test_failover_and_restart(
    port: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data_dir = f"--data-dir={tmp_path}"
    async with dev("--nodes=3", f"--port={port}", data_dir) as (process, banner):
        servers = re.findall(r"clients (\S+)", banner)
        pids = [int(pid) for pid in re.findall(r"pid (\d+)", banner)]
        assert root.run(["dev", data_dir]) == 2
        assert "in use by another" in capsys.readouterr().err
        async with await connect(servers) as client:
            await client.admin.create_topic("t")
            leader = (await client.admin.describe_topic("t")).partitions[0].leader.node_id
            os.kill(pids.pop(leader - 1), signal.SIGKILL)
            await output_until(process, f"Node {leader} exited")
            assert root.run(["dev", f"--port={port + leader - 1}"]) == 10
            assert "in use by another `quorumq dev`" in capsys.readouterr().err
            async with client.producer("t") as producer:
                await producer.send(b"kept")
        process.send_signal(signal.SIGUSR1)
        await output_until(process, "restarted with pid ")
        pids.append(int((await output_until(process, ".")).rstrip(".")))

    async def survivors():
        return list(filter(is_process_alive, pids))

    await until_none(survivors)
    assert root.run(["dev", data_dir, "--nodes=1"]) == 2
    assert "was created with --nodes 3, not 1" in capsys.readouterr().err
    async with dev(data_dir), await connect(servers) as client:
        assert (await client.admin.get_record("t", 0, 0)).value == b"kept"


@pytest.mark.exhaustive
async def test_a_cluster_shrinks_in_one_command_and_the_advice_brings_the_node_back(
    port: int, tmp_path: Path
) -> None:
    data_dir = f"--data-dir={tmp_path}"

    async def cluster(*arguments: str) -> tuple[int | None, str]:
        command = (sys.executable, "-P", "-m", "node", f"--server=127.0.0.1:{port}", "cluster")
        process = await asyncio.create_subprocess_exec(
            *command, *arguments, stdin=DEVNULL, stdout=PIPE
        )
        output, _ = await process.communicate()
        return process.returncode, output.decode()

    async with dev("--nodes=3", f"--port={port}", data_dir) as (process, _):
        async with await connect(f"127.0.0.1:{port}") as client:
            await client.admin.create_topic("t")
            await client.send("t", b"kept")
        removal = ("remove-node", "3", "--lower-replication")
        _, plan = await cluster(*removal, "--dry-run")
        assert re.search(r"\bt +3 +2", plan)
        assert plan.endswith("Nothing was changed.\n")
        assert await cluster(*removal) == (2, ""), "it needs a terminal or --yes"
        assert (await cluster(*removal, "--yes"))[0] == 0
        await output_until(process, "Node 3 exited")
        assert re.search(r"ALTER_REPLICATION +\w+ +- ", (await cluster("operations"))[1])
        assert '"node_id": 0' in (await cluster("operations", "-o", "json"))[1]
        process.send_signal(signal.SIGINT)
        assert await process.wait() == 0
    async with dev(data_dir) as (process, _), await connect(f"127.0.0.1:{port}") as client:
        await output_until(process, "new, empty node: ")
        advice = await asyncio.create_subprocess_shell(await output_until(process, "\n"))
        assert await advice.wait() == 0

        async def factor() -> int:
            return (await client.admin.describe_topic("t")).topic.config.replication_factor

        async with asyncio.timeout(60):
            while await factor() < 3:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        assert (await client.admin.get_record("t", 0, 0)).value == b"kept"
        assert re.search(r"machine.version +\d+\n", (await cluster("status"))[1])


async def test_a_port_in_use_leaves_the_directory_reusable(
    port: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.create_server(("127.0.0.1", port + 101)):
        assert root.run(["dev", "--nodes=3", f"--port={port}", f"--data-dir={tmp_path}"]) == 10
    assert f"PORT_IN_USE: 127.0.0.1:{port + 101} is in use" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


async def test_a_restart_keeps_the_kafka_port(tmp_path: Path) -> None:
    save_layout(tmp_path, resolve_layout(tmp_path, None, None, secure=False, kafka=True, amqp=True))
    saved = resolve_layout(tmp_path, None, None, secure=False, kafka=False, amqp=False)
    assert saved.kafka
    assert saved.amqp


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [(), ("--secure",)])
async def test_a_standby_takes_over_with_the_printed_command(options: tuple[str, ...]) -> None:
    port = next(
        first
        for first in free_ports(20)
        if all(
            is_free(p + offset)
            for p in DevLayout(1, first).ports(1).values()
            for offset in (0, STANDBY_PORT_OFFSET)
        )
    )
    async with dev(f"--port={port}", "--standby", *options) as (process, banner):
        (line,) = re.findall(r"^  quorumq (.* promote standby --yes)$", banner, re.MULTILINE)
        assert f"--server 127.0.0.1:{port + STANDBY_PORT_OFFSET} " in line
        ended = await run_python(("-m", "node", *shlex.split(line)), os.environ, b"", timeout_s=60)
        assert "after everything had arrived" in ended.stdout, ended.stderr
        process.send_signal(signal.SIGINT)
        assert await process.wait() == 0
    assert is_free(port + STANDBY_PORT_OFFSET)
