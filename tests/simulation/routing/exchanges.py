"""Calls the routing API of one node of a simulated cluster."""

from node.messaging.routing.hashing import HashMatcher
from node.store.metadata.routing.model import StoredBinding
from quorumq.v1 import queues_pb2
from quorumq.v1 import routing_pb2 as pb
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.api.adapters import ANYONE, api_of


def hashed_queues(weights, values):
    """Returns the queue that a consistent-hash exchange chooses for each value."""
    matcher = HashMatcher()
    for number, (name, weight) in enumerate(weights.items()):
        ends = {"namespace": "default", "source": "x", "destination": name, "queue_key": name}
        matcher.add(StoredBinding(number=number, routing_key=str(weight), **ends))

    def match(value):
        (binding,) = yield from matcher.match(value)
        yield binding.destination

    return [list(match(value))[-1] for value in values]


class RoutingCaller:
    """Takes a function that returns the context of each call."""

    def __init__(self, cluster, node_id=1, context=lambda: ANYONE, namespace=""):
        self.api = api_of(cluster, node_id).routing
        self.context = context
        self.namespace = namespace

    async def call(self, name, request_type, /, **fields):
        request = request_type(namespace=self.namespace, **fields)
        return await getattr(self.api, name)(request, self.context())

    async def exchange(self, name, kind="fanout", **config):
        config["type"] = f"EXCHANGE_TYPE_{kind.upper()}"
        return await self.call(
            "declare_exchange", pb.DeclareExchangeRequest, name=name, config=config
        )

    async def delete(self, name, **fields):
        response = await self.call("delete_exchange", pb.DeleteExchangeRequest, name=name, **fields)
        return response.existed

    async def queues(self, *names, **config):
        for name in names:
            await self.call(
                "declare_queue", queues_pb2.DeclareQueueRequest, name=name, config=config
            )

    async def bind(self, source, queue=None, key="", **fields):
        binding = pb.Binding(source=source, queue=queue, routing_key=key, **fields)
        return (await self.call("bind", pb.BindRequest, bindings=[binding])).added

    async def unbind(self, source, queue=None, key="", **fields):
        binding = pb.Binding(source=source, queue=queue, routing_key=key, **fields)
        return (await self.call("unbind", pb.UnbindRequest, bindings=[binding])).removed

    async def bindings(self, **fields):
        return await self.call("list_bindings", pb.ListBindingsRequest, **fields)

    async def publish(self, exchange, key="", *more, **fields):
        response = await self.call(
            "publish",
            pb.PublishRequest,
            exchange=exchange,
            records=[Record(subject=key, **fields)],
            additional_routing_keys=more,
        )
        return response.results[0]

    async def reached(self, exchange, *keys, **fields):
        result = await self.publish(exchange, *keys, **fields)
        assert not result.HasField("error"), result.error
        return sorted(result.queues)


BINDINGS = 600


SHARED = Header(name="shared", value=b"1")


async def bind_all(caller, bindings):
    for first in range(0, len(bindings), 200):
        await caller.call("bind", pb.BindRequest, bindings=bindings[first : first + 200])


def numbered(source, mode=b"all", count=BINDINGS):
    mode = Header(name="x-match", value=mode)
    return [
        pb.Binding(source=source, queue="q", routing_key=f"#.{n}", arguments=[mode, SHARED])
        for n in range(count)
    ]
