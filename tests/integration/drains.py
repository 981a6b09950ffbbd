"""Drives the mirrors that drain queues, and the clients on both of their sides."""

from __future__ import annotations

import asyncio
import re
import shlex
import threading
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from functools import partial
from itertools import count

import pika

from node.local_cluster import LocalCluster
from quorumq import Client
from quorumq.v1.mirrors_pb2 import MIRROR_STATE_PROMOTED, Mirror
from tests.activemq.stomp.peer import peers
from tests.integration.command import quorumq
from tests.tidy.source import ROOT

PATIENCE_S = 45


async def eventually(probe, describe=lambda: ""):
    """Returns the first true result of a coroutine function."""
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not (result := await probe()):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            return result
    except TimeoutError:
        raise AssertionError(f"it did not happen in time: {describe()}") from None


async def mirror_when(client: Client, name: str, condition: Callable[[Mirror], object]) -> Mirror:
    seen = []

    async def probe():
        seen[:] = [await client.mirrors.get_mirror(name)]
        return condition(seen[0])

    await eventually(probe, lambda: seen)
    return seen[0]


async def problem(client: Client, name: str, text: str) -> Mirror:
    return await mirror_when(client, name, lambda m: any(text in p.message for p in m.problems))


async def promote(client: Client, *names: str) -> None:
    for name in names:
        await client.mirrors.promote_mirror(name)
    for name in names:
        await mirror_when(client, name, lambda mirror: mirror.state == MIRROR_STATE_PROMOTED)


async def length(client: Client, queue: str, namespace: str = "default") -> int:
    if not await client.routing.list_queues(names=[queue], namespace=namespace):
        return 0
    info = await client.routing.get_queue(queue, namespace=namespace)
    return info.ready_messages + info.unacknowledged_messages


async def reaches(client: Client, queue: str, wanted: int, namespace: str = "default") -> None:
    async def probe():
        return await length(client, queue, namespace) >= wanted

    await eventually(probe, lambda: f"{queue} has fewer than {wanted} messages")


async def grows(client: Client, queues: Iterable[str], more: int = 20) -> None:
    for queue in queues:
        await reaches(client, queue, await length(client, queue) + more)


async def kill_controller(cluster: LocalCluster, client: Client) -> int:
    """Kills the node that runs the mirrors."""
    cluster.kill(node_id := (await client.admin.get_cluster()).controller.node_id)
    return node_id


def runbook(cluster: LocalCluster, heading: str, password_file, replacements: dict[str, str]):
    """Returns a coroutine function for each command of the manual, which returns its output."""
    text = (ROOT / "docs/start/moving-from-queues.md").read_text(encoding="utf-8")
    text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0].replace("\\\n", "")
    for example, actual in {"password.txt": str(password_file), **replacements}.items():
        text = text.replace(example, actual)

    async def run(line: str, *more: str) -> str:
        ended = await quorumq(cluster, *shlex.split(line), *more)
        print(f"$ quorumq {line}\n{ended.err}{ended.out}")
        assert ended.code == 0, ended
        return ended.out

    return [partial(run, line) for line in re.findall(r"^    quorumq (.+)$", text, re.MULTILINE)]


@contextmanager
def amqp_channel(url: str):
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


def amqp_messages(url: str, queue: str, wanted: int | None = None) -> list[tuple]:
    """Consumes so many messages, or else all that the queue has."""
    with amqp_channel(url) as channel:
        if wanted is None:
            wanted = channel.queue_declare(queue, passive=True).method.message_count
        found = []
        channel.basic_qos(prefetch_count=min(wanted, 1_000))
        deliveries = channel.consume(queue, inactivity_timeout=PATIENCE_S)
        while len(found) < wanted:
            method, properties, body = next(deliveries)
            assert method, f"{queue} has delivered {len(found)} of {wanted} messages"
            found.append((method.exchange, method.routing_key, vars(properties), body))
            channel.basic_ack(method.delivery_tag)
        return found


def stomp_messages(endpoint: str, queue: str) -> list[tuple[dict[str, str], str]]:
    """Browses a queue."""
    with peers([endpoint]) as connect:
        peer, found = connect(), []
        peer.connection.subscribe(f"/queue/{queue}", id="1", browser="true")
        while (frame := peer.take()[0]).headers.get("browser") != "end":
            frame.headers.pop("redelivered", None)
            found.append((frame.headers, frame.body))
        return found


class Traffic:
    """Sends numbered messages, and reconnects after failures. It repeats no number."""

    def __init__(self, sender: Callable[[], AbstractContextManager[Callable[[int], None]]]) -> None:
        self.confirmed: list[int] = []
        self._sender = sender
        self.stop = threading.Event()

    def check(self, received: list[int]) -> int:
        """Requires all confirmed numbers, in order. Returns how many duplicates there are."""
        firsts = list(dict.fromkeys(received))
        assert set(self.confirmed) - set(firsts) == set()
        assert firsts == sorted(firsts)
        return len(received) - len(firsts)

    def run(self) -> None:
        numbers = count()
        while not self.stop.is_set():
            try:
                with self._sender() as send:
                    while not self.stop.wait(0.005):
                        send(number := next(numbers))
                        self.confirmed.append(number)
            except Exception:  # Each library has its own errors for a killed broker.
                self.stop.wait(0.5)


@asynccontextmanager
async def flowing(traffic: Iterable[Traffic]):
    """Yields a function that stops the traffic before the exit does."""
    senders = {one: asyncio.ensure_future(asyncio.to_thread(one.run)) for one in traffic}

    async def stop():
        for one in senders:
            one.stop.set()
        await asyncio.gather(*senders.values())

    try:
        yield stop
    finally:
        await stop()
