"""Checks that rights apply to what a name resolves to, and to no more."""

import asyncio

import pytest

from node.api.auth import server_named
from node.api.auth.options import AuthMode
from node.api.auth.permissions import AuthMethod, Principal
from node.api.names import escape
from node.api.records import encode_batch
from node.base.rpc.produce_request import ReceivedProduce
from node.protocols.activemq.openwire.commands import WireQueue
from node.protocols.amqp import methods as m
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1 import schedules_pb2 as schedules
from quorumq.v1 import transactions_pb2 as transactions
from quorumq.v1.records_pb2 import Header, Record
from tests.simulation.amqp.client import closes
from tests.simulation.api.secured import batch, refused, root
from tests.simulation.harness import simulated
from tests.simulation.openwire.client import TEMPORARY_ADVISORIES, JmsClient
from tests.simulation.openwire.test_connections import changes
from tests.simulation.redis.harness import WireClient
from tests.simulation.rights.world import World
from tests.simulation.stomp.client import StompFailure
from tests.simulation.whole.environment import WholeCluster

DENIED = "PERMISSION_DENIED"


@simulated(kind=WholeCluster, nodes=1, auth=AuthMode.REQUIRED).extend
async def with_world(cluster):
    yield World(cluster)


async def declare(world, name, who=root, **config):
    request = queues.DeclareQueueRequest(name=name, config=config)
    await world.manage.queues.declare_queue(request, who())


async def redis(world, user):
    client = WireClient(world.cluster.nodes[1].redis, ("10.0.0.1", 1))
    await client.call("AUTH", world.tokens[user].secret)
    return client


def replying_to(address):
    return [Header(name="reply-to", value=address.encode())]


@pytest.mark.parametrize(
    "config", [{"filter": 'headers.region == "eu"'}, {"selector": "region = 'eu'"}]
)
@with_world
async def test_forcing_and_browsing_stay_within_a_subscription(world, *, config):
    await world.topic("log")
    await world.store("log", b"old", "eu")
    await asyncio.sleep(0.01)
    await world.subscribe("log", "eu", kind=admin.SUBSCRIPTION_KIND_QUEUE, **config)
    for region in ("eu", "us", "eu"):
        await world.store("log", region.encode(), region)
    user = await world.user("eu", "consume default/log eu")
    await world.user("all", "consume default/log")
    request = admin.BrowseRecordsRequest(topic="log", subscription="eu")
    browsed = await world.manage.admin.browse_records(request, user())
    assert [one.offset for one in browsed.records] == [1, 3]

    confined, free = await redis(world, "eu"), await redis(world, "all")
    ids = [entry_id for entry_id, _ in await free.call("XRANGE", "log", "-", "+")]
    await confined.call("XREADGROUP", "GROUP", "eu", "c", "NOACK", "STREAMS", "log", ">")
    assert await confined.call("XNACK", "log", "eu", "FAIL", "IDS", 4, *ids, "FORCE") == 2
    claim = ("XCLAIM", "log", "eu", "c", 0, *ids, "FORCE", "JUSTID")
    assert await confined.call(*claim) == [ids[1], ids[3]]
    assert await free.call(*claim) == [ids[0], ids[1], ids[3]]


@with_world
async def test_a_subscription_shows_only_the_scheduled_records_that_it_will_deliver(world):
    await declare(world, "jobs", selector="region = 'eu'")
    for region in ("eu", "us"):
        record = Record(headers=[Header(name="region", value=region.encode())])
        request = schedules.CreateScheduleRequest(
            schedule_id=region, queue="jobs", record=record, timing={"delay_ms": 60_000}
        )
        await world.manage.schedules.create_schedule(request, root())
    for name, right, shown in (("a", "jobs queue", ["eu"]), ("b", "jobs", ["eu", "us"])):
        user = await world.user(name, f"consume default/{right}")
        request = schedules.ListSchedulesRequest(with_records=True)
        found = (await world.manage.schedules.list_schedules(request, user())).schedules
        assert [one.schedule_id for one in found if one.HasField("record")] == shown


@pytest.mark.longer
@with_world
async def test_no_spelling_of_a_reply_address_reaches_or_reveals_a_foreign_queue(world):
    for name in ("shop.requests", "billing.payouts", "payroll"):
        await declare(world, name)
    user = await world.user("shop", "produce default/shop.*")

    async def send(address):
        await world.manage.publish(batch("shop.requests", headers=replying_to(address)), user())

    forms = ("{}", "/queue/{}", "queue://queue://{}", "{}?a=b", "\x01{} ", "/queue/topic://{}")
    names = (
        "billing.payouts",
        "billing.missing",
        "payroll",
        "billing.*",
        "payroll.>",
        ">",
        "*.a",
    )
    for form in (*forms, "shop.a," * 150 + "{}"):
        for name in names:
            with refused(DENIED, "named in reply-to"):
                await send(form.format(name))
        for name in ("shop.replies", "shop.*", "shop.a.>", "3f2a91bc-77aa"):
            await send(form.format(name))
    for address in ("billing.team@example.org", "https://billing.example.org/a"):
        await send(address)
    with refused("BATCH_TOO_LARGE", "destinations"):
        await send("shop.a," * 600)
    headers = [one for number in range(2_000) for one in replying_to(f"inbox-{number}")]
    records = [Record(headers=[one]) for one in (*headers, *replying_to("payroll"))]
    request = wire.ProduceRequest(topic="shop.requests")
    await world.manage.publish(ReceivedProduce(request, encode_batch(records[:-1])), user())
    with refused(DENIED, "payroll, named in reply-to"):
        await world.manage.publish(ReceivedProduce(request, encode_batch(records)), user())


@with_world
async def test_a_dead_letter_cannot_gain_a_foreign_reply_address(world):
    await declare(world, "payouts")
    await world.topic("jobs", "queue")
    user, api = await world.user("shop", "consume default/jobs"), world.manage
    queue = {"topic": "jobs", "subscription": "queue"}
    letter = {"lease_id": 1, "dead_letter": {"headers": replying_to("payouts")}}
    acks = messaging.AckRequest(**queue, settlements=[letter])
    step = transactions.TransactRequest(session="s", number=1, acks=[acks])

    async def requests():
        yield messaging.ConsumeRequest(open={**queue, "window_records": 1})
        yield messaging.ConsumeRequest(settle={"settlements": [letter]})
        await asyncio.Event().wait()

    for call in (
        api.settle(acks, user()),
        api.transactions.transact(step, user()),
        api.consume(requests(), asyncio.Queue().put, user()),
    ):
        with refused(DENIED, "named in reply-to"):
            await call


@with_world
async def test_a_wildcard_does_not_reach_what_its_entry_does_not_cover(world):
    for name in ("shop", "shop.a", "billing.a"):
        await world.topic(name)
    await world.user("shop", "admin default/shop.*")
    for delivered in ([], [b"x"]):  # The second connection must find the same subscriber.
        client = await world.stomp("shop", client_id="app")
        await client.subscribe("/topic/shop.>", activemq={"subscriptionName": "d"})
        assert [one.body for one in await client.take_within(1)] == delivered
        await client.call("DISCONNECT")
        await (await world.stomp("shop")).publish("/topic/>", b"x")
    for name in ("default/shop", "default/billing.a"):
        assert world.machine_of(name).next_offset == 0
        assert not world.catalog.subscriptions_of(world.catalog.topic_by_name(name).number)
    await world.grant("shop", "describe default/billing.a")
    with pytest.raises(StompFailure, match=r"'produce' on topic default/billing\.a"):
        await (await world.stomp("shop")).publish("/topic/>", b"x")


@with_world
async def test_a_denied_redrive_does_not_name_a_hidden_source(world):
    await world.topic("dead", "queue")
    await world.topic("secret")
    kind = admin.SUBSCRIPTION_KIND_QUEUE
    await world.subscribe("secret", "queue", kind=kind, dead_letter_topic="dead")
    user = await world.user("shop", "admin default/dead")
    request = admin.RedriveRequest(dead_letter_topic="dead", subscription="queue")
    with refused(DENIED, "on a source of dead$"):
        await world.manage.admin.redrive(request, user())


@with_world
async def test_a_chosen_name_with_a_valid_hash_is_an_ordinary_queue(world):
    owner = await world.user("owner", "consume default/a")
    wide = await world.user("wide", "consume default/amq.gen-*")
    name = server_named.owned_name("amq.gen-" + "a" * 22, Principal("owner", AuthMethod.TOKEN))
    with refused(DENIED):
        await declare(world, name, owner)
    await world.user("operator", "admin default/*")
    for create in (declare(world, name), (await world.stomp("operator")).subscribe(name)):
        await create
        for call in (
            world.manage.publish(batch(name), wide()),
            world.manage.queues.get_queue(queues.GetQueueRequest(name=name), owner()),
        ):
            with refused(DENIED):
                await call
        await world.manage.queues.get_queue(queues.GetQueueRequest(name=name), wide())
        await world.manage.queues.delete(name, root())


@with_world
async def test_a_generated_name_is_stored_without_a_mark_as_in_earlier_releases(world):
    owner = await world.user("owner", "consume default/a")
    channel = await world.cluster.channel(password=world.tokens["owner"].secret)
    name = (await channel.declare()).queue
    for who in (root, owner):  # Declaring it again changes nothing.
        await declare(world, name, who)
    assert not (await world.manage.queues.find(name, owner())).attributes
    await channel.consume(name)


@with_world
async def test_a_declared_queue_is_no_reply_address_or_temporary_destination(world):
    name = "amq.rabbitmq.reply-to.1." + "a" * 32
    await declare(world, name)
    await world.user("shop", "produce default/shop")
    await world.user("operator", "admin default/*")
    denied, allowed = [
        await world.cluster.channel(password=world.tokens[user].secret)
        for user in ("shop", "operator")
    ]
    denied.publish(name)
    with closes("channel", 403):
        await denied.failure()
    await allowed.call(m.ConfirmSelect())
    allowed.publish(name)
    await allowed.take(1, m.BasicAck)
    assert world.machine_of(f"default/{escape(name)}").next_offset == 1

    await allowed.declare("temp-queue://ID:a:1", exclusive=True)
    jms = JmsClient("ID:b")
    jms.attach(world.cluster.nodes[1].openwire, ("10.0.0.1", 1))
    await jms.open(user="shop", password=world.tokens["shop"].secret)
    advisories = await jms.consume(TEMPORARY_ADVISORIES)
    await jms.temporary()
    assert len(await advisories.rest()) == 1


@with_world(security={"hides_names": True})
async def test_with_hidden_names_only_rights_decide_about_a_reply_address(world):
    for name in ("shop.requests", "billing.payouts", "payroll"):
        await declare(world, name)
    user = await world.user("shop", "produce default/shop.*")

    async def send(address):
        await world.manage.publish(batch("shop.requests", headers=replying_to(address)), user())

    foreign_forms = ("temp-queue://{}", "shop.a?b://{}", "shop.a://{}/key", "{}@host")
    forms = ("{}", "/queue/{}?a=b", "default/{}", "/{}", "direct://{}/key", "shop.a, {}")
    for form in (*forms, *foreign_forms):
        for name in ("billing.a", "unused.a", "payroll", "unused"):
            with refused(DENIED, "named in reply-to"):
                await send(form.format(name))
    for address in (*forms, "shop.*", "amq.rabbitmq.reply-to", "temp-queue://ID:a:1"):
        await send(address.format("shop.replies"))


@pytest.mark.longer
@pytest.mark.parametrize("hides_names", [False, True])
def test_with_hidden_names_a_temporary_queue_is_announced_only_to_its_users(hides_names):
    async def scenario(world):
        await declare(world, "requests")
        rights = {
            "asker": "produce default/requests",
            "responder": "consume default/requests",
            "observer": "describe default/temp-*",
            "stranger": "admin default/other.*",
        }
        clients, watchers = {}, {}
        for user, right in rights.items():
            await world.user(user, right, "produce default/common")
            clients[user] = await world.jms(user, f"ID:{user}")
            watchers[user] = await clients[user].consume(TEMPORARY_ADVISORIES, session=-1)
        asker = await world.jms("asker", "ID:second")
        replies = await asker.consume(queue := await asker.temporary())
        await asker.send(WireQueue("requests"), "question", reply_to=queue)
        await (await clients["responder"].consume(WireQueue("requests"))).receive()
        assert (queue, 0) in changes(watchers["responder"].dispatches)
        await clients["responder"].send(queue, "answer")
        await replies.receive()
        await asker.close()
        for user, watcher in watchers.items():
            expected = set() if hides_names and user == "stranger" else {(queue, 0), (queue, 1)}
            assert set(changes(await watcher.rest())) == expected

    with_world.run(scenario, security={"hides_names": hides_names})
