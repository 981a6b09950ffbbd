"""Checks that rights follow records that are renamed, forwarded or awaited."""

import asyncio

import pytest
from kafka.protocol.sasl import SaslHandshakeRequest

from node.api.access.admission import Admission
from node.api.auth.options import AuthMode
from node.base.rpc.errors import RequestRefused, reason_of
from node.protocols.amqp import methods as m
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation.amqp.client import closes
from tests.simulation.api.secured import caller, refused, root
from tests.simulation.api.subscriber import subscribe
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import fetch, values_in
from tests.simulation.kafka.share_admin import GROUP, ShareAdmin
from tests.simulation.kafka.shares import REJECT, ShareMember
from tests.simulation.kafka.test_logins import step
from tests.simulation.rights.test_resolved_names import declare, redis, with_world
from tests.simulation.stomp.client import StompFailure

QUEUE = admin.SUBSCRIPTION_KIND_QUEUE


async def kafka(world, user):
    client = KafkaCluster.connect(world.cluster, 1)
    await client.call(SaslHandshakeRequest(mechanism="PLAIN"), 1)
    await step(client, f"\0{user}\0{world.tokens[user].secret}".encode())
    return client


async def reply(client, line):
    return str((await client.pipeline(line.split()))[0])


def stored(world, topic):
    return world.machine_of(f"default/{topic}").next_offset


async def waiting_readers(world, user):
    """Starts a reader of each kind on the stream `a`. Each returns what it has received."""
    api, who = world.manage, caller(world.tokens[user].secret)

    async def read():
        async for response in api.fetch(pb.ReadRequest(topic="a", follow=True), who()):
            if response.delivery.batch:
                return response

    async def pull():
        request = pb.PullRequest(topic="a", subscription="pull", request_id="1", wait_ms=3_000)
        return await api.receive(request, who())

    async def consume():
        request = pb.OpenSession(topic="a", subscription="push", window_records=1)
        async with subscribe(api, request, who()) as events:
            async for event in events:
                if event.HasField("delivery"):
                    return event

    async def kafka_fetch():
        return values_in(*await fetch(await kafka(world, user), 0, topic="a", max_wait_ms=3_000))

    async def share_fetch():
        member = ShareMember(world.cluster, await kafka(world, user), topics=["a"])
        return await member.fetch(max_wait_ms=3_000)

    async def stomp(destination):
        client = await world.stomp(user)
        await client.subscribe(destination)
        return [one.body for one in await client.take_within(3)]

    async def blocked(line):
        return await reply(await redis(world, user), line)

    readers = {one.__name__: one() for one in (read, pull, consume, kafka_fetch, share_fetch)}
    readers |= {one: stomp(one) for one in ("/topic/a", "/topic/a.>", "/queue/a")}
    readers["xread"] = blocked("XREAD BLOCK 3000 STREAMS other a $ $")
    readers["xreadgroup"] = blocked("XREADGROUP GROUP g c BLOCK 3000 STREAMS other a > >")
    tasks = {name: asyncio.create_task(reader) for name, reader in readers.items()}
    await asyncio.sleep(1.3)
    assert not [task for task in tasks.values() if task.done()]
    return tasks


@pytest.mark.longer
@pytest.mark.parametrize(
    ("change", "mode", "is_busy"),
    [
        ("none", AuthMode.REQUIRED, False),
        *((one, AuthMode.REQUIRED, busy) for one in ("revoke", "rename") for busy in (False, True)),
        ("rename", AuthMode.DISABLED, False),
    ],
)
def test_a_waiting_reader_gets_nothing_after_a_change(monkeypatch, change, mode, is_busy):
    async def scenario(world):
        await world.user("boss", "admin default/*")
        await world.user("ann", "consume a", "consume other")
        boss = await redis(world, "boss")
        for key in ("a", "other"):
            await boss.call("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
        for name in ("pull", "push", "queue", GROUP):
            await world.subscribe("a", name, kind=QUEUE)
        readers = await waiting_readers(world, "ann")
        if change == "revoke":
            await world.revoke("ann", "consume a")
        elif change == "rename":
            await boss.call("RENAME", "a", "b")
        await boss.call("XADD", "b" if change == "rename" else "a", "*", "f", "SECRET")
        assert not (await asyncio.wait(readers.values(), timeout=5))[1]
        served = [
            name
            for name, task in readers.items()
            if not isinstance(task.exception(), RequestRefused | StompFailure)
            and "SECRET" in str(task.result())
        ]
        assert served == (list(readers) if change == "none" else [])

    if is_busy:  # A node with many connections reviews its calls less promptly.
        monkeypatch.setattr(Admission, "catalog_changed", lambda _self: None)
    with_world.run(scenario, auth=mode)


@pytest.mark.longer
@with_world
async def test_a_renaming_lifts_no_deny_entry(world):
    await world.user("boss", "admin default/*")
    await world.user("ann", "admin default/*")
    await world.user("bob", "deny consume pay")  # Nothing allows it the other names.
    boss = await redis(world, "boss")
    await boss.call("XADD", "pay", "*", "f", "v")
    for principal, right in (
        ("ann", "deny consume pay*"),
        ("ann", "deny read pay*"),
        ("ann", "deny produce pay*"),
        ("group:interns", "deny admin pay*"),
        ("*", "deny alter pay*"),
    ):
        await world.grant(principal, right)
        assert "would not cover" in await reply(boss, "RENAME pay open"), right
        assert await boss.call("RENAME", "pay", "pay2") == "OK"
        assert await boss.call("RENAME", "pay2", "pay") == "OK"
        await world.revoke(principal, right)
    await world.grant("ann", "deny consume pay g")
    assert "NOPERM" in await reply(boss, "RENAMENX pay open")
    await world.grant("ann", "deny consume open g")
    assert await boss.call("RENAMENX", "pay", "open") == 1


@with_world
async def test_a_renaming_neither_takes_over_nor_plants_a_subscription(world):
    await world.user("boss", "admin default/*")
    await world.user("ann", "admin own*", "consume a", "delete a", "create b", "produce b")
    boss, ann = await redis(world, "boss"), await redis(world, "ann")
    for key in ("a", "own"):
        await boss.call("XGROUP", "CREATE", key, "g", 0, "MKSTREAM")
    assert "'admin' on subscription g of topic default/a" in await reply(ann, "RENAME a own2")
    assert "'admin' on subscription g of topic default/b" in await reply(ann, "RENAME own b")
    await world.subscribe("a", "tap", kind=QUEUE, dead_letter_topic="own")
    assert "'consume' on subscription tap" in await reply(ann, "RENAME a b")
    await world.grant("ann", "consume b")
    assert await ann.call("RENAME", "a", "b") == "OK"


@pytest.mark.longer
@with_world
async def test_the_dead_letter_topic_of_a_share_group_gets_only_what_its_author_may_read(world):
    async def reject(topic):
        await world.store(topic, b"x")
        member = ShareMember(world.cluster, await kafka(world, "app"), topics=[topic])
        (record,) = await member.fetch()
        assert await member.acknowledge((record.offset, record.offset, REJECT)) == "NONE"
        await asyncio.sleep(1)
        return stored(world, "failed")

    for topic in ("own", "foreign", "failed"):
        await world.topic(topic)
    await world.user("ann", "consume own", "admin failed", f"admin consumer-group:{GROUP}")
    await world.user("app", "consume own", "consume foreign")
    ann = ShareAdmin(world.cluster, client=await kafka(world, "ann"))
    app = ShareAdmin(world.cluster, client=await kafka(world, "app"))
    target = {"errors_deadletterqueue_topic_name": "failed"}
    assert await ann.configure(**target) == "NONE"
    assert await app.beat("a", "own", "foreign") == [0, 0]
    assert [await reject("foreign"), await reject("own")] == [0, 1]
    assert await ann.configure(**target) == "GROUP_AUTHORIZATION_FAILED"
    for copies, answer in [("false", "NONE"), ("true", "GROUP_AUTHORIZATION_FAILED")]:
        assert await ann.configure(errors_deadletterqueue_copy_record_enable=copies) == answer
    await world.revoke("ann", "consume own")
    assert await reject("own") == 1
    await world.revoke("ann", "admin failed")
    await world.cluster.until(lambda: stored(world, "failed") == 2, "the letter that waited")


@pytest.mark.parametrize("lost", ["admin failed", "produce own"])
@with_world
async def test_a_redrive_ends_when_its_author_loses_a_right(world, *, lost):
    for topic in ("failed", "own"):
        await world.topic(topic, "queue")
    for _ in range(10):
        await world.store("failed", b"x")
    ann = await world.user("ann", "admin failed", "produce own")
    request = admin.RedriveRequest(
        dead_letter_topic="failed",
        subscription="queue",
        destination_topic="own",
        destination_subscription="queue",
        records_per_s_max=1,
    )
    started = (await world.manage.admin.redrive(request, ann())).operation
    await world.cluster.until(lambda: stored(world, "own") == 2, "two moves")
    await world.revoke("ann", lost)
    await asyncio.sleep(3)
    request = admin.GetOperationRequest(operation_id=started.operation_id)
    ended = (await world.manage.admin.get_operation(request, root())).operation
    assert (reason_of(ended.error), ended.steps_done) == ("PERMISSION_DENIED", 2)
    assert stored(world, "own") == 2


@pytest.mark.parametrize("count", [1, 2])
@with_world
async def test_a_commit_needs_the_rights_for_the_messages_that_waited_for_it(world, *, count):
    await declare(world, "jobs", durable=True)
    await world.user("ann", "produce jobs")
    stomp = await world.stomp("ann")
    channel = await world.cluster.channel(password=world.tokens["ann"].secret)
    await stomp.call("BEGIN", transaction="t")
    await channel.call(m.TxSelect())
    for _ in range(count):
        channel.publish("jobs")
        await stomp.publish("/queue/jobs", b"x", transaction="t")
    await asyncio.sleep(0.2)
    await world.revoke("ann", "produce jobs")
    with pytest.raises(StompFailure, match="produce"):
        await stomp.call("COMMIT", transaction="t")
    with closes("channel", 406, "lacks the right"):
        await channel.call(m.TxCommit())
    assert stored(world, "jobs") == 0


@pytest.mark.parametrize(("kind", "kept"), [("queue", [b"during"]), ("topic", [])])
@with_world
async def test_a_wildcard_consumer_continues_after_a_grant_and_repeats_nothing(
    world, *, kind, kept
):
    await world.user("boss", "admin default/*")
    await world.user("ann", "consume shop.*")
    boss, ann = await world.stomp("boss"), await world.stomp("ann")
    await ann.subscribe(f"/{kind}/shop.>")
    await boss.publish(f"/{kind}/shop.a", b"before")
    assert await ann.bodies(1) == [b"before"]
    await world.revoke("ann", "consume shop.*")
    await boss.publish(f"/{kind}/shop.a", b"during")
    assert await ann.take_within(2) == []
    await world.grant("ann", "consume shop.*")
    await asyncio.sleep(0.1)
    await boss.publish(f"/{kind}/shop.a", b"after")
    assert [one.body for one in await ann.take_within(2)] == [*kept, b"after"]


@pytest.mark.longer
@with_world
async def test_a_deny_follows_the_dead_letters_of_share_groups_and_exclusive_queues(world):
    await world.user("boss", "admin default/*", f"admin consumer-group:{GROUP}")
    ann = await world.user("ann", "consume default/*", "deny consume pay*")
    for name in "pay", "failed", "dropped":
        await declare(world, name)
    boss = ShareAdmin(world.cluster, client=await kafka(world, "boss"))
    assert await boss.configure(errors_deadletterqueue_topic_name="failed") == "NONE"
    await boss.beat("a", "pay")
    channel = await world.cluster.channel(password=world.tokens["boss"].secret)
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dropped"}
    await channel.declare("pay2", exclusive=True, arguments=route)
    for name in "failed", "dropped":
        request = pb.PullRequest(topic=name, subscription="queue", request_id="1")
        with refused("PERMISSION_DENIED", "dead-lettered there"):
            await world.manage.receive(request, ann())
