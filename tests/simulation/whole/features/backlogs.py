"""Lets a queue grow until it is refused, restarts nodes, and applies one remedy.

With a consumer that takes nothing, the queue fills the disks. Without one, its leader must stop it
earlier, and health must name it.
An open transaction may hold the backlog, and health must then name it.
Small queues of every protocol must carry on meanwhile. Afterwards the cluster must be healthy, with
the space back on every disk and balanced accounts. This follows the judgement of the other traffic,
whose clients expect no refusals.
"""

import asyncio
import sys
from base64 import b64encode
from contextlib import asynccontextmanager

from cluster.tasks import TaskGroup
from node.api.context import RequestContext
from node.base.rpc.errors import RequestRefused
from node.cli.nodes.cluster import problems_of
from node.protocols.amqp import methods as m
from quorumq.v1.records_pb2 import Record
from tests.simulation.matrix import receivers, senders
from tests.simulation.matrix.clients import Clients
from tests.simulation.matrix.creators import Queue
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.whole import audit, remedies, small_disks
from tests.simulation.whole.ledger import LONG_DELAY_MS, now

_BACKLOG = Queue("outage-backlog", "outage-backlog")
_SMALL = Queue("outage-small", "outage-small")
_DEAD = Queue("outage-dead", "outage-dead")
_MIB = 1 << 20
_PADDING_BYTES = 180_000
_STEP_S_MAX = 60.0
_REFUSALS_MIN = 10  # in a row, since a full leader refuses only until it has handed over
_RETURNED_SHARE_MIN = 0.8
_DEAD_LETTERING = ("reject", "expire", "limit")


def prepare_required(world, random):
    # A tiered backlog leaves the disks, and a standby may replace the cluster.
    if world.cluster.remote is None and world.mirroring is None:
        small_disks.install(world.cluster)
        world.at_end.append(_Outage(world, random).play)


class _Outage:
    def __init__(self, world, random):
        self._world = world
        self._cluster = world.cluster
        self._disks = world.cluster.small_disks
        self._random = random
        self._remedy = random.choice(list(remedies.REMEDIES))
        self._way = random.choice(list(remedies.REMEDIES[self._remedy]))
        self._has_dead_letters = self._remedy in _DEAD_LETTERING and random.random() < 0.7
        self._has_ttls = random.random() < 0.5
        self._backlog_bytes = random.choice([12, 20, 32, 52, 52]) * _MIB
        self._padding = b64encode(random.randbytes(_PADDING_BYTES))
        self._has_transaction = random.random() < 0.3
        self._is_forgotten = random.random() < 0.3
        self._transaction = None
        self._sent = 0
        self._confirmed = set()

    async def play(self):
        world = self._world
        async with self._step("declaring"):
            await self._declare()
            if self._has_transaction:
                await self._open_transaction()
        used_before = {disk: disk.used_bytes() for disk in self._disks.values()}
        self._draw_limits()
        async with self._step("filling"):
            if self._is_forgotten:
                await self._fill()
                await self._check_early_stop()
            else:
                queue = _BACKLOG.topic, _BACKLOG.subscription
                async with world.client.consumer(*queue, selector="absent = 1"):
                    await self._fill()
        async with self._step("restarting"):
            await self._restart()
        async with self._step("using small queues"):
            clients = await self._connect()
            await self._use_small_queue(clients)
            await self._use_new_queues()
            await self._use_mqtt_session(clients.node)
        if self._has_transaction:
            async with self._step("aborting the transaction"):
                await remedies.abort_named_transaction(world.client)
                await self._transaction.abort()
        async with self._step(f"{self._remedy} ({self._way})"):
            await self._apply_remedy(clients)
        self._set_memory_alarms(0)
        async with self._step("returning the space"):
            kept_bytes = (1 - _RETURNED_SHARE_MIN) * self._backlog_bytes
            while any(disk.used_bytes() > used + kept_bytes for disk, used in used_before.items()):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
        async with self._step("returning to health"):
            while await self._problems():  # noqa: ASYNC110
                await asyncio.sleep(0.5)
            if self._remedy != "delete":
                await senders.amqp(clients, _BACKLOG, "accepted again")
        await audit.check_balances(world)
        world.acted_on("backlogs", _BACKLOG.name)

    @asynccontextmanager
    async def _step(self, name):
        self._world.context.append(f"{now():.3f} {name}, with {self._free_mib()} MiB free")
        try:
            async with asyncio.timeout(_STEP_S_MAX):
                yield
        except TimeoutError as error:
            state = f"{self._free_mib()} MiB are free, and health says {await self._problems()}"
            raise AssertionError(f"{name} does not end: {state}") from error
        self._world.facts[f"backlog: {name}"] += 1

    def _free_mib(self):
        return [disk.disk_free_bytes() // _MIB for disk in self._disks.values()]

    async def _problems(self):
        return problems_of(await self._world.client.admin.get_cluster())

    async def _declare(self):
        for queue in (_DEAD, _SMALL, _BACKLOG):
            settings = {"placement": self._random.choice(["shared", "shared", "dedicated"])}
            if queue is _BACKLOG and self._has_dead_letters:
                settings |= {"dead_letter_exchange": "", "dead_letter_routing_key": _DEAD.name}
            await self._world.client.routing.declare_queue(queue.name, **settings)
            self._world.context.append(f"{queue.name}: {settings}")

    async def _open_transaction(self):
        self._transaction = await self._world.client.transaction(timeout_ms=3_600_000).start()
        self._transaction.send(_BACKLOG.topic, b"never committed")
        await self._transaction.flush()

    def _draw_limits(self):
        for disk in self._disks.values():
            extra_bytes = self._random.choice([0, 0, 2, 8]) * _MIB
            disk.leave_free(small_disks.FREE_BYTES_MIN + self._backlog_bytes + extra_bytes)
        if len(self._disks) > 1 and self._random.random() < 0.5:
            # The others can outgrow this disk so far that its node stops replicating.
            smallest = self._random.choice(list(self._disks.values()))
            smallest.leave_free(small_disks.FREE_BYTES_MIN + 12 * _MIB)
        rows_max = self._random.choice([40, 200, 200_000])
        for name, module in list(sys.modules.items()):
            if name.startswith("node.") and "QUEUE_ROWS_MAX" in vars(module):
                self._world.patch.setattr(module, "QUEUE_ROWS_MAX", rows_max)
        self._world.context.append(f"QUEUE_ROWS_MAX {rows_max}, TTLs: {self._has_ttls}")

    async def _fill(self):
        """One machine may miss the second half, and must then catch up on a disk that fills."""
        machines = list(self._cluster.machines.values())
        for _ in range(self._backlog_bytes // 2 // len(self._padding)):
            await self._publish()
        absent = None
        if len(machines) > 1 and self._random.random() < 0.5:
            absent = self._random.choice(machines)
            await absent.crash()
            self._world.context.append(f"{now():.3f} node {absent.first.node_id} is down")
        refusals = 0
        while refusals < _REFUSALS_MIN:
            refusals = refusals + 1 if await self._publish() == "DISK_FULL" else 0
        if absent is not None:
            absent.start()

    async def _check_early_stop(self):
        """A replica on a smaller disk than its leader's may be full, but not all of them."""
        admin = self._world.client.admin
        assert not all(node.disk_full for node in (await admin.get_cluster()).nodes)
        while not any(
            one.kind == "publishers_stopped" and one.topic == f"default/{_BACKLOG.topic}"
            for one in (await admin.get_statistics(_BACKLOG.topic)).problems
        ):
            await self._publish()  # The leadership may have moved to a larger disk.
        self._world.facts["backlog: stopped early"] += 1

    async def _publish(self):
        """Returns the reason of a refusal."""
        await asyncio.sleep(0.02)
        self._sent += 1
        record = Record(value=b"%d %b" % (self._sent, self._padding))
        if self._has_ttls:
            record.ttl_ms = LONG_DELAY_MS + self._random.randrange(LONG_DELAY_MS)
        publisher = (await self._world.some_node(self._random)).services.api.publisher
        (outcome,) = await publisher.publish(_BACKLOG.topic, [record], RequestContext())
        if isinstance(outcome, RequestRefused):
            return outcome.reason
        self._confirmed.add(self._sent)
        return None

    async def _restart(self):
        machines = list(self._cluster.machines.values())
        chosen = self._random.sample(machines, self._random.randint(0, len(machines)))
        for machine in chosen:
            await asyncio.sleep(self._random.uniform(0.0, 1.0))
            await (machine.crash() if self._random.random() < 0.7 else machine.stop())
        for machine in chosen:
            machine.start()
        await self._cluster.until(self._cluster.are_workers_settled, "the restarted workers")
        for queue in (_DEAD, _SMALL, _BACKLOG):
            await remedies.account_of(self._world.client, queue)
        await self._cluster.until(self._have_leaders_a_reserve, "leaders with a reserve")
        self._set_memory_alarms(self._random.randrange(2))

    def _have_leaders_a_reserve(self):
        hosts = [broker.cluster.host for broker in self._cluster.brokers()]
        groups = [(host, group) for host in hosts for group in host.groups.values()]
        led = {one.group_id for host, one in groups if one.is_leader and host.space.reserve_bytes()}
        return all(group.group_id in led for _, group in groups)

    def _set_memory_alarms(self, value):
        for broker in self._cluster.brokers():
            broker.counters.memory_alarm_now = value

    async def _connect(self):
        clients = Clients(self._cluster)
        clients.native = self._world.client
        await clients.open()
        return clients

    async def _use_small_queue(self, clients):
        for send in senders.SENDERS:
            await send(clients, _SMALL, send.__name__)
        texts = await remedies.consume(self._random.choice(receivers.RECEIVERS), clients, _SMALL)
        assert set(texts) == {send.__name__ for send in senders.SENDERS}, texts

    async def _use_new_queues(self):
        """Sends them one message without a confirmation, and one in a transaction."""
        channel = await self._cluster.channel()
        await channel.call(m.ExchangeDeclare(exchange="outage", type="fanout"))
        count = self._random.choice([2, 20])
        for name in (f"outage-new-{number}" for number in range(count)):
            await channel.declare(name, durable=True)
            await channel.call(m.QueueBind(queue=name, exchange="outage"))
            await channel.consume(name, no_ack=True)
        channel.publish("", b"plain", exchange="outage")
        await channel.take(count)
        await channel.call(m.TxSelect())
        channel.publish("", b"transacted", exchange="outage")
        await channel.call(m.TxCommit())
        await channel.take(count)
        await channel.client.close()

    async def _use_mqtt_session(self, node):
        device = MqttClient(node.mqtt, self._cluster.new_peer())
        await device.open("outage", clean_start=False, session_expiry=3_600)
        await device.subscribe("outage")
        await device.publish("outage", b"reading")
        assert await device.payloads(1) == [b"reading"]
        await device.disconnect()

    async def _apply_remedy(self, clients):
        async with TaskGroup("remedy") as tasks:
            if self._has_dead_letters:
                tasks.start(self._consume_dead_letters(clients), name="dead letters")
            texts = await remedies.REMEDIES[self._remedy][self._way](clients, _BACKLOG)
        if self._remedy in ("consume", "reject"):
            missing = self._confirmed - _numbers(texts)
            assert not missing, f"the backlog has lost {sorted(missing)}"

    async def _consume_dead_letters(self, clients):
        """Dead letters take the space that their source frees, until they are consumed too."""
        await asyncio.sleep(self._random.choice([0.0, 8.0]))
        missing = set(self._confirmed)
        if self._remedy == "limit":
            missing.remove(max(missing))
        async with receivers.Amqp(clients, _DEAD) as receiver:
            while missing:
                missing -= _numbers(await receiver.drain())


def _numbers(texts):
    return {int(text.partition(" ")[0]) for text in texts}
