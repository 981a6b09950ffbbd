"""A generated topology that is kept in a definitions file, and the node that it is applied to."""

import asyncio
import json
from contextlib import suppress
from dataclasses import replace

from node.definitions.parse.sections import POLICIES
from node.definitions.plan.planner import Accepted
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.parser import read_export
from node.definitions.source import DefinitionsSource
from node.protocols.rabbitmq_json.items import Definition
from node.protocols.rabbitmq_json.policy_json import policy_of
from quorumq import methods
from quorumq.errors import QuorumqError
from quorumq.v1.policies_pb2 import PreviewRemovalRequest
from tests.deployments import vocabulary
from tests.deployments.choices import Choices, Repertoire
from tests.deployments.model import Bind, DeclareQueue, substituted
from tests.deployments.topology import Topology
from tests.simulation.api.adapters import api_of, stored
from tests.simulation.shared.harness import restart_all

# A file cannot change these, or could not be applied with them.
_NEVER = (
    *("max-priority", "single-active-consumer", "settings of other types"),
    *("expires", "quorum-initial-group-size", "quorum-target-group-size", "target-group-size"),
)
_SETTLED_S = 2


class Site:
    def __init__(self, cluster, client, seed, without=(), types=("classic", "quorum")):
        repertoire = Repertoire((), (), ("file",), types, without=(*_NEVER, *without))
        self.cluster = cluster
        self.client = client
        self.choices = Choices(seed, repertoire)
        self.random = self.choices.random
        self.topology = Topology(self.choices)
        self.policies = {}  # in RabbitMQ's format, by name
        self._published = 0
        for name in self.topology.exchange_names:
            self.topology.exchange(name)
        for name in self.topology.exchange_names * 2:
            self.topology.binding(name)
        for name in self.topology.queue_names:
            self.topology.queue(name)

    def draw_policy(self):
        step = self.topology.policy()
        self.policies[step.name] = {
            "name": step.name,
            "pattern": step.pattern,
            "definition": step.definition,
            "apply-to": step.apply_to,
            "priority": step.priority,
            "matching": self.random.choice(("native", "rabbitmq")),
        }
        return self.policies[step.name]

    def redraw_queue(self):
        old = self.topology.queues[self.topology.busy_queue()]
        while self.topology.queue(old.queue).type != old.type:
            pass

    def add_brief_stream(self):
        """Adds a stream queue that soon deletes its messages, and returns a route to it."""
        arguments = {"x-queue-type": "stream", "x-max-age": "1s"}
        self.topology.queues["brief"] = DeclareQueue("brief", "stream", "file", arguments, "")
        exchange = self.random.choice(self.topology.exchange_names)
        self.topology.bindings.append(Bind(exchange, "queue", "brief", "1", {}))
        key = self.random.choice(("1", "brief"))
        return {
            "dead-letter-exchange": "" if key == "brief" else exchange,
            "dead-letter-routing-key": key,
        }

    def rename_exchange(self):
        """Gives an exchange a successor, to which its bindings and dead letters move."""
        topology = self.topology
        old = self.random.choice(topology.exchange_names)
        new = f"@y{len(topology.exchanges)}-"
        topology.exchanges[new] = replace(topology.exchanges[old], exchange=new)
        topology.exchange_names = substituted(topology.exchange_names, old, new)
        topology.bindings = substituted(topology.bindings, old, new)
        topology.queues = substituted(topology.queues, old, new)
        self.policies = substituted(self.policies, old, new)

    def native_file(self):
        topology = self.topology
        return {
            "queues": [
                {"name": one.queue, "type": one.type, "arguments": one.arguments}
                for one in topology.queues.values()
            ],
            "exchanges": [
                {"name": one.exchange, "type": one.type, "arguments": one.arguments}
                for one in topology.exchanges.values()
            ],
            "bindings": [
                _binding(one) | {one.destination_kind: one.destination}
                for one in {repr(one): one for one in topology.bindings}.values()
            ],
            "policies": [POLICIES.write(policy_message(one)) for one in self.policies.values()],
        }

    def rabbitmq_file(self):
        file = self.native_file()
        file["bindings"] = [
            _binding(one)
            | {"destination": one.destination, "destination_type": one.destination_kind}
            for one in self.topology.bindings
        ]
        file["policies"] = [one for one in self.policies.values() if not _is_operator(one)]
        common = {"vhost": "/", "durable": True}
        sections = {name: [one | common for one in items] for name, items in file.items()}
        return {"rabbit_version": "4.2.5", **sections}

    async def apply(self, file, *, prunes=False):
        """Confirms the preview of a file, and returns its impacts."""
        source = DefinitionsSource.parse(json.dumps(file).encode(), "file", prunes=prunes)
        trial = await source.compare(self.client)
        outcome = await source.apply(self.client, trial)
        assert outcome.planner.refusals == []
        return [loss.impact for _, loss in trial.planner.losses]

    async def publish(self, exchange, key, headers=()):
        self._published += 1
        body = b"m%03d" % self._published
        with suppress(QuorumqError):  # The queue is full.
            await self.client.routing.publish(exchange, body, routing_key=key, headers=headers)
        return body

    async def fill(self):
        for _ in range(8):
            exchange = self.random.choice(("", "", *self.topology.exchange_names))
            key = self.topology.routing_key(exchange) if exchange else self.topology.busy_queue()
            await self.publish(exchange, key, self.choices.table(vocabulary.HEADERS, 0.5))

    async def restart(self):
        await restart_all(self.cluster)
        for queue in await self.client.routing.list_queues():
            await self.client.routing.get_queue(queue.name)  # This starts its leader.

    async def stored(self):
        """Returns the bodies that any queue holds, once dead letters have stopped moving."""
        await asyncio.sleep(_SETTLED_S)
        bodies = set()
        for queue in await self.client.routing.list_queues():
            if queue.config.stream:
                by_offset = await stored(api_of(self.cluster), queue.topic)
                bodies.update(one.value for one in by_offset.values())
            else:
                records = self.client.admin.browse_records(queue.topic, queue.subscription)
                bodies.update([one.record.value async for one in records])
        return bodies


async def preview(client, **removal):
    request = PreviewRemovalRequest(**removal)
    return (await client.policies._call(methods.PREVIEW_REMOVAL, request)).impact


def import_source(file, *, with_users=False):
    """Returns an import of RabbitMQ's definitions into the default virtual host."""
    export = read_export(DefinitionsFile(json.dumps(file).encode(), "/"), with_users=with_users)
    return DefinitionsSource(export, is_import=True)


async def import_file(client, file, *, is_dry_run=False, allow_data_loss=False, with_users=False):
    """Does what `quorumq import rabbitmq` does without a terminal, and returns the outcome."""
    source = import_source(file, with_users=with_users)
    trial = await source.compare(client, omits_losses=not allow_data_loss)
    accepted = Accepted.ANYTHING if allow_data_loss else Accepted.AS_SHOWN
    return trial if is_dry_run else await source.apply(client, trial, accepted=accepted)


def policy_message(policy):
    given = Definition("policy", "/", policy)
    return policy_of(given, "default", policy["name"], is_operator=_is_operator(policy))


def _is_operator(policy):
    return policy["name"].startswith("@operator")


def _binding(step):
    return {"source": step.exchange, "routing_key": step.key, "arguments": step.arguments}
