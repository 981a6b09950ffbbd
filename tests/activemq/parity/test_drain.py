"""Drains a real ActiveMQ under traffic, while it and the node that runs the mirrors are killed."""

from __future__ import annotations

import asyncio
import re
import subprocess
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from bench.compare.activemq_server import install_activemq
from bench.compare.install import install_once
from bench.compare.processes import spawned
from node.local_node import free_ports
from quorumq.v1.mirrors_pb2 import MIRROR_STATE_PROMOTED
from tests.activemq.stomp.peer import peers
from tests.integration import drains
from tests.integration.proxies import Proxy
from tests.kafka.java_tools import JAVA
from tests.operations.programs import CACHE

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(400)]

SCHEMES = ("openwire", "stomp")
KINDS = ("plain", "grouped", "opaque")
# ActiveMQ's distribution has this library, with which it sends advisories over STOMP.
XSTREAM = "1.4.21"
POM = f"""<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>io.quorumq</groupId><artifactId>advisories</artifactId><version>0</version>
  <dependencies><dependency>
    <groupId>com.thoughtworks.xstream</groupId><artifactId>xstream</artifactId>
    <version>{XSTREAM}</version>
  </dependency></dependencies>
</project>"""


@asynccontextmanager
async def activemq(folder, ports):
    """The exit kills the broker, which can start again in the same folder."""
    jars = CACHE / f"xstream-{XSTREAM}"
    (pom := folder / "pom.xml").write_text(POM)
    command = ["mvn", "--quiet", "--batch-mode", "-f", str(pom), f"-DoutputDirectory={jars}"]
    plugin = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1"
    install_once(jars, [*command, f"{plugin}:copy-dependencies"])
    path = f"{install_activemq(CACHE)}:{jars}/*"
    command = [*JAVA, "-cp", path, "EmbeddedBroker", *map(str, ports)]
    with spawned(command, folder / "activemq.log", {"LANG": "C.UTF-8"}) as broker:
        await broker.logged("The broker is ready.")
        yield


async def jms(url, action, queues):
    program = Path(__file__).with_name("DrainClient.java")
    command = [*JAVA, "-cp", install_activemq(CACHE), str(program), url, action, *queues]
    output = await asyncio.to_thread(subprocess.check_output, command, text=True)
    return output.splitlines()


def message(number):
    headers = {"number": str(number), "correlation-id": f"c{number}", "priority": "6"}
    return headers | {"expires": "4000000000000"}, f"{number} ü" * (40_000 if number == 7 else 3)


@contextmanager
def sender(endpoint, queue):
    with peers([endpoint]) as connect:
        peer = connect()
        peer.on_disconnected = partial(peer.on_receipt, None)  # This ends the wait for a receipt.
        yield lambda number: peer.send(f"/queue/{queue}", message(number)[1], **message(number)[0])


def creators(client, ports, prefix):
    return {
        scheme: partial(
            client.mirrors.create_mirror,
            f"{prefix}-{scheme}",
            f"{scheme}://127.0.0.1:{port}",
            pattern=f"^{prefix}-{scheme}",
        )
        for scheme, port in zip(SCHEMES, ports, strict=True)
    }


async def test_every_message_arrives_once_and_in_order(cluster, client, tmp_path, name) -> None:
    ports, queues = free_ports(2), [f"{name}-{scheme}" for scheme in SCHEMES]
    endpoint = f"127.0.0.1:{ports[1]}"
    (password := tmp_path / "password").write_text("a secret")
    address = {"activemq:61616": f"127.0.0.1:{ports[0]}"}
    dry_run, create, status, promote = drains.runbook(cluster, "ActiveMQ", password, address)
    traffic = {queue: drains.Traffic(partial(sender, endpoint, queue)) for queue in queues}
    async with drains.flowing(traffic.values()) as stop_traffic:
        async with activemq(tmp_path, ports):
            with sender(endpoint, "unselected") as send:
                send(0)
            assert "unselected" in await dry_run()
            await create("--pattern", queues[0])
            await creators(client, ports, name)["stomp"](drain=True)
            await drains.grows(client, queues)
            killed = await drains.kill_controller(cluster, client)
            await drains.grows(client, queues)
            await cluster.restart(killed)
        await drains.problem(client, "activemq", "cannot connect")
        assert "cannot connect" in await status()
        async with activemq(tmp_path, ports):
            await drains.grows(client, queues)
            await stop_traffic()
            await asyncio.gather(promote(), drains.promote(client, queues[1]))
            left = [len(drains.stomp_messages(endpoint, one)) for one in (*queues, "unselected")]
            assert left == [0, 0, 1]

    for queue in queues:
        received = drains.stomp_messages(cluster.nodes[1].stomp_endpoint, queue)
        numbers = [int(headers["number"]) for headers, _ in received]
        for number, (headers, body) in zip(numbers, received, strict=True):
            assert (headers | message(number)[0], body) == (headers, message(number)[1])
        print(f"{queue}: {len(numbers)} messages")
        assert traffic[queue].check(numbers) == 0


async def test_jms_clients_see_the_same_or_it_stays(cluster, client, tmp_path, name) -> None:
    ports = free_ports(2)
    url, create = f"tcp://127.0.0.1:{ports[0]}", creators(client, ports, name)
    queues = [f"{name}-{scheme}.{kind}" for scheme in SCHEMES for kind in KINDS]
    async with activemq(tmp_path, ports):
        sent = await jms(url, "fill", queues)
        plan = [item for one in create.values() for item in (await one(dry_run=True)).plan]
        assert {item.name for item in plan} == set(queues)
        grouped, opaque = (item for item in plan if item.obstacle)
        assert (grouped.name, opaque.name) == (queues[4], queues[5])
        assert "JMSXGroupID" in grouped.obstacle
        assert "message 2, because it may have a map" in opaque.obstacle

        for one in create.values():
            await one(drain=True)
        await drains.promote(client, f"{name}-openwire")
        await drains.mirror_when(client, f"{name}-stomp", lambda one: len(one.problems) == 2)
        await drains.reaches(client, queues[3], 3)
        left = await jms(url, "show", queues)
        await client.mirrors.delete_mirror(f"{name}-stomp")
    moved = await jms(cluster.nodes[1].openwire_url, "show", queues)

    assert len(sent) == 18
    assert left == [sent[12], *sent[14:]]
    assert moved == [*sent[:12], sent[13]]


async def test_a_text_with_the_end_of_a_frame_stays(cluster, client, tmp_path, name) -> None:
    ports = free_ports(2)
    # ActiveMQ sends the NUL of a compressed text as one byte, and that of other texts as two.
    url = f"tcp://127.0.0.1:{ports[0]}?jms.useCompression=true"
    create, queue = creators(client, ports, name)["stomp"], f"{name}-stomp.cut"
    async with activemq(tmp_path, ports):
        whole, cut = await jms(url, "fill", [queue])
        (item,) = (await create(dry_run=True)).plan
        assert "message 2, because its text has NUL" in item.obstacle

        await create(drain=True)
        await drains.problem(client, f"{name}-stomp", "its text has NUL")
        assert await jms(url, "show", [queue]) == [cut]
        await client.mirrors.delete_mirror(f"{name}-stomp")
    assert await jms(cluster.nodes[1].openwire_url, "show", [queue]) == [whole]


class LateAdvisories(Proxy):
    """Plays a busy ActiveMQ, whose receipts can overtake its first advisory by seconds."""

    async def _pass(self, reader, writer):
        while data := await reader.read(65_536):
            for frame in re.split(rb"(?<=\0\n)", data):
                if frame.startswith(b"MESSAGE") and b"ActiveMQ.Advisory" in frame:
                    asyncio.get_running_loop().call_later(4, writer.write, frame)
                else:
                    writer.write(frame)


async def test_a_slow_source_is_not_taken_for_empty(client, tmp_path, name) -> None:
    ports = free_ports(2)
    endpoint = f"127.0.0.1:{ports[1]}"
    async with activemq(tmp_path, ports), LateAdvisories(endpoint) as proxy:
        with sender(endpoint, name) as send:
            send(0)
        await client.mirrors.create_mirror(name, f"stomp://{proxy.endpoint}", drain=True)
        await drains.reaches(client, name, 1)
        await client.mirrors.delete_mirror(name)


class StalledAdvisories(Proxy):
    """Plays an ActiveMQ that stops after the first advisory for the queues named `stalled-*`."""

    is_stalling = False
    stalls = 0

    async def _pass(self, reader, writer):
        advisories = 0
        while frame := await self._next_frame(reader):
            is_advisory = b"ActiveMQ.Advisory" in frame and b"stalled-" in frame
            advisories += is_advisory
            if self.is_stalling and is_advisory and advisories > 1:
                self.stalls += 1
            else:
                writer.write(frame)
        writer.close()

    async def _next_frame(self, reader):
        with suppress(OSError, asyncio.IncompleteReadError):
            first = await reader.readexactly(1)
            if first == b"\n":  # a heartbeat or the end of a frame in STOMP
                return first
            if first != b"\0":  # a STOMP command
                return first + await reader.readuntil(b"\0")
            size = first + await reader.readexactly(3)
            return size + await reader.readexactly(int.from_bytes(size))
        return b""


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_promotion_waits_for_the_whole_list_of_queues(client, tmp_path, name, scheme):
    ports = free_ports(2)
    endpoints = {one: f"127.0.0.1:{port}" for one, port in zip(SCHEMES, ports, strict=True)}
    queues = [f"stalled-{name}-{number}" for number in range(2)]
    async with activemq(tmp_path, ports), StalledAdvisories(endpoints[scheme]) as proxy:
        for queue in queues:
            with sender(endpoints["stomp"], queue) as send:
                send(0)
        await client.mirrors.create_mirror(name, f"{scheme}://{proxy.endpoint}", drain=True)
        for queue in queues:
            await drains.reaches(client, queue, 1)

        proxy.is_stalling = True
        await drains.mirror_when(client, name, lambda _: proxy.stalls)
        await client.mirrors.promote_mirror(name)
        mirror = await drains.problem(client, name, "has not finished listing")
        assert mirror.state != MIRROR_STATE_PROMOTED

        proxy.is_stalling = False
        await drains.mirror_when(client, name, lambda one: one.state == MIRROR_STATE_PROMOTED)
