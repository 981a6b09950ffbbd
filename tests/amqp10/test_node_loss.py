"""Takes all clients together through the loss of the node that they are connected to."""

import asyncio
import os
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, asynccontextmanager

import pika

from tests.amqp10.programs import PROGRAMS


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
    """Returns the number of ready messages of each queue."""
    with pika.BlockingConnection(pika.URLParameters(node.amqp_url)) as connection:
        channel = connection.channel()
        return {
            one: channel.queue_declare(one, durable=True).method.message_count for one in queues
        }


async def test_no_accepted_message_is_lost(cluster, client, name):
    commands = {f"{name}-{program}": command for program, command in PROGRAMS.items()}
    declare(cluster.nodes[1], commands)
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
    assert declare(nodes[1], commands) == dict.fromkeys(commands, 0)
