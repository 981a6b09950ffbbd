"""Health names what holds the space of full disks, and the commands that it names free it."""

import asyncio
import re
import shlex
from contextlib import ExitStack, suppress
from unittest.mock import patch

import pytest

from node.cli.backup.calls import BackupCalls
from node.cli.backup.upload import unfinished_topics
from node.cli.framework import given_names, impacts, session
from node.cli.nodes import disk_space
from node.cli.resources import queues, topics
from node.cli.root import cli
from node.log import compactor
from node.protocols.amqp import methods as m
from node.store.metadata import survey
from node.store.metadata.topics.names import escape
from node.v1 import backup_pb2
from quorumq import QuorumqError
from quorumq.v1.records_pb2 import Record
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.declared import Declared
from tests.simulation.backup.harness import BackupScene
from tests.simulation.matrix.clients import Clients
from tests.simulation.matrix.test_full_disks import until_stored, with_small_disks
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.stomp.client import StompClient
from tests.simulation.whole import small_disks

pytestmark = pytest.mark.longer
# A partition with three of these is too large for the reserve that `fill` leaves.
BODY = bytes(1_000_000)


class _WorkFound(Exception):
    pass


class _Interruption(Exception):
    pass


class Operator:
    """Reads the health of a cluster, and runs commands."""

    def __init__(self, cluster, client):
        self.cluster = cluster
        self.client = client

    async def fill(self, reserve_share=0.45):
        for disk in self.cluster.small_disks.values():
            disk.leave_free(int(small_disks.FREE_BYTES_MIN * (1 + reserve_share) / 2))
        await asyncio.sleep(2)

    async def health(self):
        cluster = await self.client.admin.get_cluster()
        return "\n".join(await disk_space.space_warnings(self.client, cluster))

    async def run(self, line):
        """Runs a command line up to its first change, through the simulated client. The command is
        synchronous, so it starts over after each request, and is then given the earlier results."""
        results = []
        while True:
            work, changes = self._next_request(line, iter(results))
            results.append(await work(self.client))
            if changes:
                return

    def _next_request(self, line, results):
        def find(work, *, changes=False, **_):
            for result in results:
                return result
            raise _WorkFound(work, changes)

        consent = [] if "cancel" in line else ["--yes"]
        with ExitStack() as patches:
            for module in (session, impacts, queues, topics):
                patches.enter_context(patch.object(module, "run", find))
            patches.enter_context(patch.object(topics, "describe_with_settings", find))
            # Names are as stored.
            patches.enter_context(patch.object(given_names, "_look_up", return_value=None))
            with pytest.raises(_WorkFound) as found:
                cli.main([*shlex.split(line), *consent], standalone_mode=False)
        return found.value.args

    async def follow(self, command):
        """Runs the first such command that health names."""
        await asyncio.sleep(2)
        health = await self.health()
        named = re.search(rf"`quorumq ({command}[^`]*)`", health)
        assert named, health
        await self.run(named[1].replace("FILTER", "camera/#"))

    async def device(self, name, **options):
        device = MqttClient(self.cluster.nodes[1].mqtt, self.cluster.new_peer())
        await device.open(name, **options)
        return device

    async def send(self, topic, count=3, **options):
        for _ in range(count):
            await self.client.send(topic, BODY, **options)


@with_small_disks(nodes=1, until_s=600).extend
async def with_operator(cluster):
    async with await ClusterBackend(cluster).connect() as client:
        yield Operator(cluster, client)


@with_operator
async def test_an_open_transaction(operator, *, capsys):
    client = operator.client
    await client.admin.create_topic("clicks")
    await client.routing.declare_queue("jobs")
    job = await client.transaction(timeout_ms=900_000).start()
    for name in "clicks", "jobs":
        job.send(name, b"first")
        await job.flush()
        await operator.send(name)
    await asyncio.sleep(2)
    await operator.run("topic alter clicks --retention-bytes 2MiB")
    assert not await operator.health() + capsys.readouterr().err, "the disks have room"

    await operator.fill()
    await operator.run("topic alter clicks --retention-bytes 1MiB")
    assert "`quorumq transaction abort " in capsys.readouterr().err
    for purge in "topic purge clicks", "queue purge jobs":
        with pytest.raises(QuorumqError, match=r"`quorumq transaction abort \d+-\d+`"):
            await operator.run(purge)
    await operator.follow("transaction abort")
    await until_stored(operator.cluster, "clicks", 1)
    await operator.run("queue purge jobs")
    await until_stored(operator.cluster, "jobs", 0)
    assert "transaction" not in await operator.health()
    with suppress(QuorumqError):
        await job.abort()


@pytest.mark.parametrize("purges_topic", [False, True])
@with_operator
async def test_a_waiting_dead_letter(operator, *, purges_topic, capsys):
    client = operator.client
    await client.routing.declare_queue("dead")
    await client.routing.declare_queue(
        "jobs", dead_letter_exchange="", dead_letter_routing_key="dead"
    )
    await operator.send("jobs")
    await operator.fill(reserve_share=-0.5)
    channel = await operator.cluster.channel()
    await channel.call(m.BasicGet(queue="jobs"))
    channel.send(m.BasicReject(delivery_tag=1, requeue=False))
    await asyncio.sleep(2)
    await operator.run("queue purge jobs")
    assert "--dead-letters" in capsys.readouterr().err
    if purges_topic:
        await operator.run("topic purge jobs")
    else:
        await operator.follow("subscription purge [^`]* --dead-letters")
    await until_stored(operator.cluster, "jobs", 0)


@with_operator
async def test_unacknowledged_messages_and_a_second_subscription(operator):
    client = operator.client
    await client.routing.declare_queue("jobs")
    await client.admin.create_subscription("jobs", "audit", kind="stream", start="earliest")
    await operator.send("jobs")
    channel = await operator.cluster.channel()
    await channel.consume("jobs")
    await channel.take(3)
    await operator.fill()
    await operator.run("queue purge jobs")
    for _ in range(2):
        await operator.follow("subscription purge")
    await until_stored(operator.cluster, "jobs", 0)


async def offline_subscriber(operator, destination):
    """Leaves a durable subscriber with a backlog in the topic `my prices`."""
    clients = Clients(operator.cluster)
    await clients.open()
    await clients.stomp.publish("/topic/my prices", b"creates the topic")
    subscriber = StompClient(clients.node.stomp, operator.cluster.new_peer())
    await subscriber.open(client_id="shop")
    await subscriber.subscribe(destination, activemq={"subscriptionName": "audit"})
    await subscriber.call("DISCONNECT")
    await clients.stomp.publish("/topic/my prices", BODY, BODY, BODY, persistent="true")
    return clients


@pytest.mark.parametrize("destination", ["/topic/my prices", "/topic/>"])
@with_operator
async def test_an_offline_durable_subscriber(operator, *, destination, capsys, caplog):
    clients = await offline_subscriber(operator, destination)
    purge = "queue purge durable:shop:audit"
    await operator.run(purge)
    assert not capsys.readouterr().err, "the disks have room"

    await clients.stomp.publish("/topic/my prices", BODY, persistent="true")
    await operator.fill()
    advice = "`quorumq topic purge 'default/my prices'`"
    await operator.run(purge)
    assert capsys.readouterr().err.count(advice) == 1
    caplog.clear()
    holder = "durable:shop:audit" + (":my prices" if ">" in destination else "")
    await clients.amqp.call(m.QueuePurge(queue=holder))
    assert advice in caplog.text
    assert advice in await operator.health()
    await operator.client.admin.delete_records(escape("my prices"))
    await until_stored(operator.cluster, escape("my prices"), 0)
    await operator.run(purge)
    assert "topic purge" not in capsys.readouterr().err


@with_operator
async def test_a_purge_names_only_the_backlogs_that_remain(operator, *, capsys):
    client = operator.client
    await client.routing.declare_queue("jobs")
    await client.admin.create_subscription("jobs", "audit", kind="stream", start="earliest")
    await operator.send("jobs")
    await operator.fill()
    await operator.health()  # Its statistics are cached, and the purge makes them obsolete.
    await operator.run("queue purge jobs")
    (warning,) = capsys.readouterr().err.splitlines()
    assert "`quorumq subscription purge default/jobs audit`" in warning
    await operator.run("subscription purge jobs audit")
    assert not capsys.readouterr().err
    await until_stored(operator.cluster, "jobs", 0)


async def leave_dead_letters(operator):
    """Adds three dead letters to the topic `dead`."""
    client = operator.client
    await client.admin.create_topic("jobs", retention_consumed=True)
    settings = {"dead_letter_topic": "dead", "failed_attempts_max": 1}
    await client.admin.create_subscription("jobs", "work", kind="queue", **settings)
    await operator.send("jobs")
    while pulled := await client.pull("jobs", "work", 3, wait_ms=500):
        await client.settle([one.receipt for one in pulled], "dead_letter")
    await until_stored(operator.cluster, "jobs", 0)


@pytest.mark.parametrize("is_queue", [True, False])
@with_operator
async def test_a_purge_of_dead_letters_frees_their_space(operator, *, is_queue, capsys):
    client = operator.client
    await (client.routing.declare_queue if is_queue else client.admin.create_topic)("dead")
    await leave_dead_letters(operator)
    await operator.fill(reserve_share=-0.5)
    await operator.run("dlq purge dead")
    assert "Disk space" not in capsys.readouterr().err
    await until_stored(operator.cluster, "dead", 0)


@pytest.mark.parametrize("holder", ["transaction abort", "subscription purge"])
@with_operator
async def test_a_purge_of_dead_letters_names_what_remains(operator, *, holder, capsys):
    await operator.client.routing.declare_queue("dead")
    job = await operator.client.transaction(timeout_ms=900_000).start()
    job.send("dead", b"no dead letter")
    await (job.flush() if holder == "transaction abort" else job.commit())
    await leave_dead_letters(operator)
    await operator.fill()
    await operator.run("dlq purge dead --dry-run")
    assert "Disk space" not in capsys.readouterr().err
    await operator.run("dlq purge dead")
    assert f"`quorumq {holder} " in capsys.readouterr().err
    with suppress(QuorumqError):
        await job.abort()


@with_operator
async def test_a_cancelled_record(operator, *, capsys):
    await operator.client.routing.declare_queue("jobs")
    await operator.send("jobs")
    await operator.run("record cancel jobs queue 0:1")
    assert not capsys.readouterr().err, "the disks have room"
    await operator.fill()
    await operator.run("record cancel jobs queue 0:2")
    assert "`quorumq subscription purge default/jobs queue`" in capsys.readouterr().err


@with_operator
async def test_an_offline_mqtt_session(operator):
    device = await operator.device("door 1/a", clean_start=False, session_expiry=3_600)
    await device.subscribe("pictures")
    await device.disconnect()
    camera = await operator.device("camera")
    for _ in range(3):
        await camera.publish("pictures", BODY)
    await operator.fill()
    await operator.follow("mqtt delete-session")
    assert not await operator.client.mqtt.list_sessions()


@pytest.mark.parametrize("nodes", [pytest.param(1, marks=pytest.mark.exhaustive), 3])
@with_operator
async def test_retained_messages_beside_a_blocked_publisher(operator, *, nodes, monkeypatch):
    monkeypatch.setattr(compactor, "_is_worthwhile", lambda *_: False)  # as for a large partition
    camera = await operator.device("camera")
    await camera.publish("config/door", b"locked", retain=True)
    for number in range(3):
        await camera.publish(f"camera/{number}", BODY, retain=True)
    await operator.fill()
    for qos in 1, 2:
        device = await operator.device(f"at {qos}", clean_start=False, session_expiry=60)
        assert await device.publish("camera/0", b"", qos, retain=True) < 0x80
    camera.send_publish("camera/new", b"waits", 1, retain=True)
    await operator.follow("mqtt delete-retained")
    assert [one.topic for one in await operator.client.mqtt.list_retained()] == ["config/door"]
    await until_stored(operator.cluster, "mqtt.retained", 1 + 3 + 1)  # with tombstones and "new"


@with_operator
async def test_only_tombstones_pass_and_they_leave_a_reserve(operator):
    client = operator.client
    await client.admin.create_topic("state", compaction=True)
    await client.admin.create_subscription("state", "idle", kind="queue")
    await client.admin.create_topic("plain")
    for key in b"a", b"b", b"c":
        await client.send("state", BODY, key=key)
    await operator.send("plain")
    await operator.fill()
    state = Declared(operator.cluster, "state")
    gone = Record(key=b"a")
    assert await state.publish(gone, Record(key=b"b", value=b"")) == ["DISK_FULL"] * 2
    assert await Declared(operator.cluster, "plain").publish(gone) == ["DISK_FULL"]
    assert await state.publish(gone, Record(key=b"b")) == [True] * 2
    await client.send("state", None, key=b"c")
    await operator.fill(reserve_share=0.25)
    assert await state.publish(gone) == ["DISK_FULL"]
    await operator.follow("subscription purge")
    await until_stored(operator.cluster, "state", 3)


@with_operator
async def test_an_unfinished_restore(operator):
    client = operator.client
    await client.admin.create_topic("jobs")
    await operator.send("jobs", 1)
    scene = BackupScene(operator.cluster, client)
    await scene.create()

    async def interrupt(request):
        if isinstance(request, backup_pb2.EndRestoreRequest):
            raise _Interruption

    with pytest.raises(_Interruption):
        await scene.restore(client, {"jobs": "copy"}, before=interrupt)
    await operator.fill()
    assert "default/copy; `quorumq backup abort`" in await operator.health()
    await (await unfinished_topics(BackupCalls(client))).discard(BackupCalls(client))
    assert "restore" not in await operator.health()


@with_operator
async def test_a_snapshot_that_keeps_deleted_data(operator):
    with patch.object(operator.cluster.nodes[1].engine, "pinned_bytes", lambda: 5 << 20):
        assert not await operator.health()
        await operator.fill()
        assert "node 1 keeps 5.0 MiB of deleted data" in await operator.health()
    assert "deleted data" not in await operator.health()


@pytest.mark.parametrize("is_surveyed", [True, False])
@with_operator
async def test_many_small_queues(operator, *, is_surveyed, monkeypatch):
    monkeypatch.setattr(survey, "SURVEYED_MAX", 100 if is_surveyed else 2)
    for number in range(9):
        await operator.client.routing.declare_queue(f"q{number}", placement="shared")
        await operator.client.send(f"q{number}", bytes(10_000 + 1_000 * number))
    await asyncio.sleep(120)  # They are parked.
    await operator.fill()
    health = await operator.health()
    assert re.findall(r"default/(q\d) holds", health) == ["q8", "q7", "q6"]
    assert "`quorumq topic list --sort size`" in health


@two_sites(nodes=1)
async def test_the_copy_of_a_standby(source, standby):
    await source.client.admin.create_topic("jobs")
    await source.client.send("jobs", b"job")
    await standby.mirror()
    await standby.caught_up()
    standby.cluster.nodes[1].disk.full = True
    operator = Operator(standby.cluster, standby.client)
    assert re.search("jobs is read-only.*mirror delete NAME --delete", await operator.health())
    await standby.client.mirrors.delete_mirror(NAME, delete_topics=True)
    await standby.cluster.until(lambda: not standby.catalog.topic_by_name("default/jobs"), "end")
