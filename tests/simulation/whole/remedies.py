"""Removes a backlog in each of the ordinary ways. A remedy takes `Clients` and a `Queue`."""

import asyncio
import re
from functools import partial

from node.cli.nodes.disk_space import space_warnings
from node.protocols.amqp import methods as m
from tests.simulation.matrix import receivers


class _AmqpRejecter(receivers.Amqp):
    async def _acknowledge(self, tag):
        self.channel.send(m.BasicReject(delivery_tag=tag, requeue=False))


async def consume(kind, clients, queue):
    """Returns the texts that it has settled, once the queue is empty."""
    texts = []
    async with kind(clients, queue) as receiver:
        while await is_holding(clients.native, queue):
            texts += await receiver.drain()
            await asyncio.sleep(receivers.MOMENT_S)
    return texts


async def account_of(client, queue):
    return (await client.admin.describe_subscription(queue.topic, queue.subscription)).account


async def is_holding(client, queue):
    account = await account_of(client, queue)
    return account.waiting + account.in_flight > 0


async def _set_policy(clients, queue, **limits):
    policies = clients.native.policies
    await policies.set_policy("remedy", f"^{queue.name}$", allow_data_loss=True, **limits)


def _natively(method, clients, queue):
    return getattr(clients.native.routing, method)(queue.name)


def _through_amqp(method, clients, queue):
    return clients.amqp.call(method(queue=queue.name))


def _through_sqs(operation, clients, queue):
    return clients.sqs.call(operation, queue.name)


def _purge_subscription(clients, queue):
    return clients.native.admin.purge(queue.topic, queue.subscription)


def _purge_topic(clients, queue):
    return clients.native.admin.delete_records(queue.topic)


def _lower_retention(clients, queue):
    return clients.native.admin.alter_topic(
        queue.topic, retention_bytes=1 << 20, allow_data_loss=True
    )


async def abort_named_transaction(client):
    """Waits until health names the transaction that holds the space, and aborts it."""
    while True:
        warnings = await space_warnings(client, await client.admin.get_cluster())
        if named := re.search(r"`quorumq transaction abort (.+?)`", "\n".join(warnings)):
            return await client.admin.abort_transaction(named[1])
        await asyncio.sleep(receivers.MOMENT_S)


def _trim_through_redis(clients, queue):
    return clients.redis.call("XTRIM", queue.topic, "MAXLEN", 0)


REMEDIES = {
    "consume": {kind.__name__: partial(consume, kind) for kind in receivers.RECEIVERS},
    "reject": {"Amqp": partial(consume, _AmqpRejecter)},
    "expire": {"policy": partial(_set_policy, message_ttl_ms=1_000)},
    "limit": {
        "length": partial(_set_policy, length_max=1),
        "bytes": partial(_set_policy, length_bytes_max=300_000),
    },
    "purge": {
        "Native": partial(_natively, "purge_queue"),
        "Amqp": partial(_through_amqp, m.QueuePurge),
        "Sqs": partial(_through_sqs, "PurgeQueue"),
        "Redis": _trim_through_redis,
        "subscription": _purge_subscription,
        "topic": _purge_topic,
    },
    "retention": {"bytes": _lower_retention},
    "delete": {
        "Native": partial(_natively, "delete_queue"),
        "Amqp": partial(_through_amqp, m.QueueDelete),
        "Sqs": partial(_through_sqs, "DeleteQueue"),
    },
}
