"""Takes all clients together through the loss of the node that they are connected to."""

import asyncio
import os
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, asynccontextmanager

import pika

from bench.health import whole
from tests.amqp10.programs import PROGRAMS

# Only Spring's listener consumes before the loss, which can take its outcomes along. Its container
# also accepts the last message after the listener has returned, while the program is closing.
MAY_RETURN = {"spring": {b"%d" % number for number in (*range(20), 39)}}


@asynccontextmanager
async def running(*command):
    environment = {"PATH": os.environ["PATH"]}
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, env=environment
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def declare(node, queues):
    with pika.BlockingConnection(pika.URLParameters(node.amqp_url)) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_declare(queue, durable=True)


def remaining(node, queue):
    """Returns the bodies that are still ready."""
    bodies = set()
    with pika.BlockingConnection(pika.URLParameters(node.amqp_url)) as connection:
        channel = connection.channel()
        while (body := channel.basic_get(queue)[2]) is not None:
            bodies.add(body)
    return bodies


async def test_no_accepted_message_is_lost(cluster, client, name):
    commands = {f"{name}-{program}": command for program, command in PROGRAMS.items()}
    declare(cluster.nodes[1], commands)
    await whole(client, f"{name}-java")
    (partition,) = (await client.admin.metadata(f"{name}-java")).topics[0].partitions
    leader = partition.leader.node_id
    nodes = [cluster.nodes[one] for one in sorted(cluster.nodes, key=lambda one: one != leader)]
    endpoints = ",".join(node.amqp_endpoint for node in nodes)
    async with AsyncExitStack() as stack, asyncio.timeout(100):
        processes = {
            queue: await stack.enter_async_context(running(*command, "failover", endpoints, queue))
            for queue, command in commands.items()
        }
        for queue, process in processes.items():
            assert await process.stdout.readline() == b"ready\n", queue
        cluster.kill(leader)
        results = await asyncio.gather(*(one.communicate(b"\n") for one in processes.values()))
    for (queue, process), (output, _) in zip(processes.items(), results, strict=True):
        assert (process.returncode, [*map(int, output.split())]) == (0, [*range(40)]), queue
    for program in PROGRAMS:
        assert remaining(nodes[1], f"{name}-{program}") <= MAY_RETURN.get(program, set()), program
