"""Declares the queues and exchanges through which a test routes MQTT messages."""

from quorumq.v1 import messaging_pb2, queues_pb2, routing_pb2
from tests.simulation.api.secured import caller, refused, root


async def bind(site, source, **binding):
    request = routing_pb2.BindRequest(bindings=[{"source": source, **binding}])
    await site.manage.routing.bind(request, root())


async def pull(site, user, queue, wait_ms=0):
    request = messaging_pb2.PullRequest(
        topic=queue, subscription="queue", request_id=user, wait_ms=wait_ms
    )
    return str(await site.manage.receive(request, caller(site.tokens[user].secret)()))


async def queue(site, name, shared=True, **config):
    request = queues_pb2.DeclareQueueRequest(name=name, config=config, shared=shared)
    await site.manage.queues.declare_queue(request, root())


async def exchange(site, name, who=root, **config):
    config = {"type": routing_pb2.EXCHANGE_TYPE_FANOUT, **config}
    request = routing_pb2.DeclareExchangeRequest(name=name, config=config)
    await site.manage.routing.declare_exchange(request, who())


async def check(site, *, closed=(), readable=()):
    for name in closed:
        with refused("PERMISSION_DENIED", "dead-lettered there"):
            await pull(site, "ann", name)
    for name in readable:
        await pull(site, "ann", name)


def to_queue(name):
    return {"dead_letter_exchange": "", "dead_letter_routing_key": name}
