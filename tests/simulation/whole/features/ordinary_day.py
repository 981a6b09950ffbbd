"""Gives each protocol a bystander: a light client that publishes, consumes and declares.

Other clients import in bulk, work slowly and meet their quotas, while an operator restarts the
nodes gracefully, one at a time. Nothing fails, so this runs only with `--focus ordinary_day`.
"""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace
from functools import partial

from cluster.api import HostOptions
from cluster.controller.model import CONTROLLER_GROUP_ID
from cluster.tasks import TaskGroup
from jepsen.checkers.bystanders import HEALTH, LISTING, BystanderChecker
from jepsen.checkers.findings import Findings
from jepsen.clients.bystanders import QueueUsers
from node.cli.nodes.cluster import problems_of, warnings_of
from quorumq.errors import QuorumqError
from tests.simulation.health import resource_warnings
from tests.simulation.stomp.harness import StompCluster
from tests.simulation.whole.ledger import now
from tests.simulation.whole.operations.site import check_logins
from tests.simulation.whole.ordinary_day import links, ports
from tests.simulation.whole.ordinary_day.kafka_link import Kafka

WAIT_S_MAX = 0.5
LINKS = {
    "native": links.Native,
    "http": links.Http,
    "amqp": links.Amqp,
    "amqp10": links.Amqp10,
    "kafka": Kafka,
    "sqs": links.Sqs,
    "redis": links.Redis,
    "openwire": links.OpenWire,
    "stomp": links.Stomp,
    "mqtt": links.Mqtt,
}
_PUBLISH_PAUSE_S = 0.6
_DECLARE_PAUSE_S = 3.0
_INSPECTION_PAUSE_S = 0.7
_IMPORT_BATCHES = 4
_IMPORT_BATCH_MESSAGES = 120
_RETURN_S_MAX = 70.0  # This outlasts every default lease.


def prepare_required(world, random):
    cluster = world.cluster
    if random.random() < 0.6:  # Workers triple the cost of a seed.
        cluster.workers = 1
    check_logins(cluster)
    ports.install(cluster, world.patch)
    host = replace(cluster.options.host, dead_after_ms=HostOptions().dead_after_ms)
    cluster.options = replace(cluster.options, host=host)
    day = _Day(world, random)
    world.before_traffic.append(day.set_up)
    world.disturb = day.play


class Surroundings:
    """Implements `jepsen.clients.bystanders.BystanderSurroundings`."""

    def __init__(self, world, random):
        self.checker = BystanderChecker(WAIT_S_MAX)
        self.new_process = itertools.count().__next__
        self.is_over = False
        self._world = world
        self._random = random
        self._stop_is_near = asyncio.Event()

    @property
    def node_ids(self):
        return list(self._world.cluster.nodes)

    def run_of(self, node_id):
        node = self._world.cluster.nodes[node_id]
        return node.runs if links.is_serving(node) else None

    def write(self, process, kind, function, value, error=""):
        self.checker.observe(int(now() * 1e9), process, kind, function, value, error)
        if kind != "invoke":
            self._world.facts[f"{function}: {kind}"] += 1

    async def pause(self, seconds):
        """Ends early before a stop, which would otherwise rarely meet a request in progress."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds * self._random.uniform(0.5, 1.5)):
                await self._stop_is_near.wait()
            await asyncio.sleep(self._random.uniform(0.0, 0.04))
        return not self.is_over

    async def announce_stop(self):
        self._stop_is_near.set()
        self._stop_is_near.clear()
        await asyncio.sleep(self._random.uniform(0.01, 0.03))


class _Day:
    def __init__(self, world, random):
        self._world = world
        self._cluster = world.cluster
        self._random = random
        self._around = Surroundings(world, world.fork_random())
        self._values = itertools.count()
        self._restarts = 0
        self._are_all_running = True

    async def set_up(self):
        self._bystanders = {name: self._new_queue(name, name) for name in LINKS}
        protocol = self._random.choice(list(LINKS))
        self._slow = self._new_queue(f"slow-{protocol}", protocol, job_s=0.012)
        self._queues = [*self._bystanders.values(), self._slow]
        await asyncio.gather(*(queue.create() for queue in self._queues))
        self._token = await self._set_quotas()
        if self._random.random() < 0.4:
            self._report_load(self._random.sample(list(self._cluster.nodes.values()), 2))

    def _report_load(self, nodes):
        """Makes these nodes count as short of CPU, although their work takes no time."""
        for node in nodes:
            node.busy_s = now
        self._world.context.append(f"nodes {[one.node_id for one in nodes]} are short of CPU")

    def _new_queue(self, name, protocol, **options):
        random = self._world.fork_random()
        new_link = self._link_type(protocol)
        return QueueUsers(name, new_link, self._around, random, self._values, **options)

    def _link_type(self, protocol, **options):
        if protocol == "native":
            options["new_client"] = self._world.connect
        return partial(LINKS[protocol], self._cluster, **options)

    async def _set_quotas(self):
        """Returns the token of a user who may publish little."""
        security = self._world.client.security
        await security.create_user("limited")
        await security.grant("limited", "admin", topic="*/*")
        await security.set_quota(principal="limited", produce_bytes_per_s=200)
        await security.set_quota(namespace="small", partitions_max=1)
        await self._world.client.routing.declare_queue("only", namespace="small")
        return (await security.create_token("limited")).secret

    async def play(self):
        async with TaskGroup("background") as background:
            for queue in self._queues:
                background.start(queue.consume(), name=queue.name)
            background.start(self._exceed_a_rate(), name="quota")  # Its last request takes long.
            async with TaskGroup("clients") as tasks:
                for activity in self._activities():
                    tasks.start(activity, name=activity.__name__)
                await self._restart_nodes()
                self._around.is_over = True
            await self._drain()
            background.cancel()
        for queue in self._queues:
            await queue.close()
        self._judge()

    def _activities(self):
        random, pause = self._random, self._around.pause
        for queue in self._bystanders.values():
            yield queue.publish(partial(pause, _PUBLISH_PAUSE_S))
            yield queue.declare(partial(pause, _DECLARE_PAUSE_S))
        imported = random.choice(list(LINKS))
        yield self._import_into(self._bystanders[imported])
        yield self._slow.publish_in_bulk(60, partial(pause, 0.5))
        yield self._exceed_a_namespace()
        yield self._watch_health()
        yield self._check_listings()
        self._world.context.append(f"an import over {imported}")
        if random.random() < 0.3:
            yield self._schedule_a_message()
        if random.random() < 0.25:
            yield self._keep_busy()

    async def _import_into(self, queue):
        """Lasts for several of the periods in which flow control acts."""
        batches = iter(range(_IMPORT_BATCHES))

        async def has_more():
            await asyncio.sleep(0.2)
            return next(batches, None) is not None

        await asyncio.sleep(self._random.uniform(0.1, 1.5))
        await queue.publish_in_bulk(_IMPORT_BATCH_MESSAGES, has_more)

    async def _exceed_a_rate(self):
        protocol = self._random.choice([name for name, link in LINKS.items() if link.takes_token])
        self._world.context.append(f"a limited rate over {protocol}")
        as_limited = self._link_type(protocol, token=self._token)
        pause = partial(self._around.pause, 0.5)
        await self._bystanders[protocol].publish_in_bulk(20, pause, as_limited)

    async def _exceed_a_namespace(self):
        while await self._around.pause(_DECLARE_PAUSE_S):
            try:
                await self._world.client.routing.declare_queue("another", namespace="small")
            except QuorumqError as error:
                self._world.facts[f"declaration refused with {error.reason}"] += 1

    async def _schedule_a_message(self):
        client = StompCluster.socket(self._cluster, 1)
        await client.open()
        await client.publish("/topic/reminders", b"soon", AMQ_SCHEDULED_DELAY=1_000)
        client.drop()

    async def _keep_busy(self):
        """Gives each iteration of the event loop a duration, which all nodes measure."""
        self._world.facts["busy nodes"] += 1
        self._world.context.append("the nodes are busy")
        while not self._around.is_over:
            asyncio.get_running_loop().spend(0.001)
            await asyncio.sleep(0)

    async def _restart_nodes(self):
        random = self._random
        machines = list(self._cluster.machines.values())
        for machine in random.sample(machines, random.choice([1, 1, 1, 2])):
            await asyncio.sleep(random.uniform(0.6, 1.2))
            await self._stop(machine)
            self._note(machine, "has stopped")
            await asyncio.sleep(random.choices([0.3, 1.0, 3.5], [6, 3, 1])[0])
            machine.start()
            self._note(machine, "starts")
            for worker in machine.workers:
                await self._wait_until_ready(worker)
            self._note(machine, "is ready")
            self._are_all_running = True
            self._world.facts["planned restart"] += 1
            await self._check_health()
        await asyncio.sleep(0.8)

    async def _stop(self, machine):
        """Keeps messages on their way to the consumers of this node until it has stopped."""

        async def is_connected(queue):
            await asyncio.sleep(self._random.uniform(0.0, 0.01))
            return any(one.is_up and one.node_id == queue.consumer.node_id for one in workers)

        workers = machine.workers
        async with TaskGroup("stop") as tasks:
            for queue in self._bystanders.values():
                tasks.start(queue.publish(partial(is_connected, queue)), name=queue.name)
            await self._around.announce_stop()
            self._are_all_running = False
            self._restarts += 1
            self._note(machine, "stops")
            await machine.stop()

    def _note(self, machine, text):
        self._world.context.append(f"{now():.3f} node {machine.first.node_id} {text}")

    async def _wait_until_ready(self, worker):
        """Waits for the conditions of `/readyz`."""
        await worker.starting
        member = worker.broker.cluster
        await self._cluster.until(lambda: member.leader_of(CONTROLLER_GROUP_ID), "controller")
        await self._cluster.until(lambda: member.follows_controller, "catalog updates")
        while await member.readiness.check():  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def _watch_health(self):
        while await self._around.pause(_INSPECTION_PAUSE_S):
            if self._are_all_running:
                await self._check_health()

    async def _check_health(self):
        client, restarts = self._world.client, self._restarts
        seen = await client.admin.get_cluster()
        found = problems_of(seen) + warnings_of(seen) + await resource_warnings(client)
        if restarts == self._restarts:
            self._report(HEALTH, "; ".join(found))

    async def _check_listings(self):
        """Every queue keeps its majority, so none is down even while a node is."""
        while await self._around.pause(_INSPECTION_PAUSE_S):
            node = self._random.choice(list(filter(links.is_serving, self._cluster.nodes.values())))
            run = self._around.run_of(node.node_id)
            restarts = self._restarts if self._are_all_running else None
            try:
                listed = await node.http.call(self._cluster.new_peer(), "GET /api/queues")
            except ConnectionError, ports.HttpFailure:
                if run == self._around.run_of(node.node_id):
                    raise
                continue
            # An exclusive queue ends with its node.
            is_calm = restarts == self._restarts
            healthy = [one for one in listed if is_calm or not one["exclusive"]]
            down = [one["name"] for one in healthy if one.get("state") == "down"]
            self._report(LISTING, f"node {node.node_id} lists {down} as down" if down else "")

    def _report(self, function, complaint):
        self._around.write(0, "fail" if complaint else "ok", function, None, complaint)

    async def _drain(self):
        self._slow.job_s = 0.0
        deadline = now() + _RETURN_S_MAX
        while not self._around.checker.is_drained and now() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    def _judge(self):
        findings = Findings()
        self._around.checker.finish(findings)
        self._world.violations += [(one.kind, one.text) for one in findings.examples]
        self._world.context += [f"{one.kind}: {one.text}" for one in findings.examples]
        delayed = sum(one.counters.delayed_confirmations for one in self._cluster.brokers())
        self._world.facts["publisher slowed by flow control"] += delayed
        self._world.violations += [("untested", doubt) for doubt in findings.doubts]
