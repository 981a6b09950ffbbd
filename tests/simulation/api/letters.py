"""Routes the dead letters of declared queues through exchanges, and inspects their outcomes."""

import asyncio
import math

from node.store.metadata.former_queues import is_remnant
from node.store.metadata.listing import topic_rows
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import queues_pb2 as pb
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.adapters import ANYONE, api_of

REJECT = {"overflow": pb.QUEUE_OVERFLOW_REJECT_PUBLISH}


def into(queue):
    return {"dead_letter_exchange": "", "dead_letter_routing_key": queue}


async def bind(cluster, exchange, *queues, key=""):
    bindings = [{"source": exchange, "queue": name, "routing_key": key} for name in queues]
    await api_of(cluster).routing.bind(routing.BindRequest(bindings=bindings), ANYONE)


async def reject(queue, count):
    delivered = []
    while len(delivered) < count:
        delivered += await queue.get(count, wait_ms=1_000)
    await queue.settle(delivered, dead_letter={"reason": "rejected"})


async def create(cluster, name, subscription="queue", *, queue=(), **config):
    api = api_of(cluster).admin
    await api.create_topic(admin.CreateTopicRequest(name=name, config=config), ANYONE)
    if subscription:
        settings = {"kind": admin.SUBSCRIPTION_KIND_QUEUE, **dict(queue)}
        request = admin.CreateSubscriptionRequest(topic=name, name=subscription, config=settings)
        await api.create_subscription(request, ANYONE)


async def grow(cluster, name, partitions):
    request = admin.AlterTopicRequest(name=name, config={"partitions": partitions})
    await api_of(cluster).admin.alter_topic(request, ANYONE)


def hold(queue, duration_s=math.inf):
    """Makes the first partition refuse dead letters, as a backup does."""
    for broker in queue.cluster.brokers():
        broker.router.local(queue.group_id).backup_hold.renew(duration_s)


def keyed(count):
    return [Record(key=b"k%d" % n, value=b"%d" % n) for n in range(count)]


STRATEGY = {"dead_letter_strategy": pb.DEAD_LETTER_STRATEGY_AT_LEAST_ONCE}
AT_LEAST_ONCE = STRATEGY | REJECT
AT_MOST_ONCE = {"dead_letter_strategy": pb.DEAD_LETTER_STRATEGY_AT_MOST_ONCE}
RETRY_S = 11  # of virtual time, which is more than the longest pause between two attempts


async def outcomes(queue, after_s=RETRY_S):
    await asyncio.sleep(after_s)
    account = (await queue.info()).account
    assert account.unaccounted == 0
    assert account.in_flight == account.waiting_dead_letters
    counts = dict(kept=account.dead_lettered, dropped=account.removed, waiting=account.in_flight)
    return {name: count for name, count in counts.items() if count}


async def wait_reason(queue):
    return (await queue.info()).account.dead_letter_wait_reason


async def reject_new(queue, *values):
    await queue.publish(*values)
    await reject(queue, len(values))


def with_keys(keys):
    return [Record(subject=key, value=b"%d" % n) for n, key in enumerate(keys)]


async def delete(queue, **conditions):
    request = pb.DeleteQueueRequest(name=queue.name, **conditions)
    return await queue.api.queues.delete_queue(request, ANYONE)


def remnants(cluster, node_id=1):
    """Returns the topic and the name of each subscription that a deletion has left behind."""
    return [
        (rows.topic.name, row.name)
        for rows in topic_rows(cluster.nodes[node_id].broker.catalog)
        for row in rows.subscriptions
        if is_remnant(row)
    ]


async def restart(cluster):
    await cluster.nodes[1].stop()
    cluster.nodes[1].start()
    await asyncio.sleep(5)


async def counted(cluster):
    response = await api_of(cluster).admin.get_statistics(admin.GetStatisticsRequest(), ANYONE)
    return {one.name: one.dead_letter_records for one in response.topics}["default/dead"]
