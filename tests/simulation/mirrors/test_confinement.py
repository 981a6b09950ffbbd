"""Checks that what a mirror copies affects only its copies, and ends with the mirror."""

import asyncio

import pytest

from node.api.auth.permissions import Action
from node.cli.backup import small_topics
from node.protocols.activemq.openwire.commands import WireQueue, WireTopic
from node.store.metadata.mirrors.model import DIFFERS, LEFTOVER
from node.store.metadata.objects.model import GROUP_KIND
from quorumq.errors import QuorumqError
from tests.simulation.backup.harness import BackupScene, drain
from tests.simulation.groups.harness import coordinator_for
from tests.simulation.groups.test_wire import enter
from tests.simulation.mirrors.copied_rights import copy, may
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import PLACEMENTS
from tests.simulation.mirrors.test_failback import (
    by_subject,
    define,
    definitions,
    replace,
    set_aside,
)
from tests.simulation.mirrors.test_read_only import with_clients
from tests.simulation.mqtt.harness import MqttCluster
from tests.simulation.openwire.client import text_of

longer = pytest.mark.longer


async def delete(site, name=NAME):
    await site.client.mirrors.delete_mirror(name, delete_topics=True)
    await site.cluster.until(lambda: name not in site.catalog.mirror_by_name, "deletion")


async def kept_of_five(client, *queues):
    """Returns how many of five messages each queue delivers."""
    for queue in queues * 5:
        await client.send(queue, b"x")
    await asyncio.sleep(2)
    return [len(await drain(client, queue)) for queue in queues]


@pytest.mark.longer
@PLACEMENTS
@two_sites(nodes=1)
async def test_a_policy_spares_the_standbys_own_queues_until_it_is_set_there(
    east, west, *, placement
):
    await east.client.routing.declare_queue("jobs", placement=placement)
    await east.client.policies.set_policy("cap", "", length_max=2)
    await west.client.routing.declare_queue("own", placement=placement)
    await copy(west)
    (policy,) = await west.client.policies.list_policies()
    assert policy.mirrors == [NAME]
    assert await kept_of_five(west.client, "own") == [5]

    await west.promote()
    await delete(west)
    await west.client.routing.declare_queue("new", placement=placement)
    assert await kept_of_five(west.client, "own", "jobs", "new") == [5, 2, 2]
    await west.client.policies.set_policy("cap", "", length_max=2)
    assert await kept_of_five(west.client, "own") == [2]


@longer
@pytest.mark.parametrize("is_promoted", [False, True])
def test_a_backup_keeps_the_scope_of_a_policy(is_promoted, monkeypatch):
    async def scenario(east, west):
        for placement in "shared", "dedicated":
            await east.client.routing.declare_queue(placement, placement=placement)
        await east.client.policies.set_policy("cap", "", length_max=2)
        await west.client.routing.declare_queue("own")
        await copy(west)
        if is_promoted:
            await west.promote()
        scene = BackupScene(west.cluster, west.client)
        await scene.create()
        async with scene.restored() as client:
            assert await kept_of_five(client, "own", "shared", "dedicated") == [5, 2, 2]

    monkeypatch.setattr(small_topics, "LISTED_MAX", 0)
    two_sites.run(scenario, nodes=1)


@longer
@two_sites(nodes=1)
async def test_a_local_policy_of_the_same_name_is_replaced_only_on_request(east, west):
    for site in east, west:
        for name in "cap", "other":
            await site.client.policies.set_policy(name, "", length_max=4)
    await west.client.routing.declare_queue("own")
    assert not (await copy(west)).problems
    await east.client.policies.set_policy("cap", "", length_max=1)
    await east.client.policies.delete_policy("other")
    assert by_subject((await west.caught_up()).problems) == {"policy default/cap": DIFFERS}
    assert await kept_of_five(west.client, "own") == [4]
    await replace(west, NAME)
    policies = await west.client.policies.list_policies()
    assert [(one.name, one.mirrors) for one in policies] == [("cap", [NAME]), ("other", [])]


@longer
@two_sites(nodes=1)
async def test_two_mirrors_of_a_source_share_its_definitions(east, west):
    await east.client.policies.set_policy("cap", "", length_max=2)
    await east.client.security.create_user("ann")
    await west.client.routing.declare_queue("own")
    for name in "abc":
        await east.client.routing.declare_queue(name)
        assert not (await copy(west, name, pattern=name)).problems
    await delete(west, "a")
    assert "ann" in west.catalog.users
    for name in "bc":
        await west.promote(name)
    assert await kept_of_five(west.client, "own", "b", "c") == [5, 2, 2]


@pytest.mark.longer
@pytest.mark.parametrize("kind", ["fanout", pytest.param("consistent-hash", marks=longer)])
@two_sites(nodes=1)
async def test_bindings_route_nothing_before_the_promotion(east, west, *, kind):
    for site, queue in (east, "audit"), (west, "own"):
        await site.client.routing.declare_exchange("events", kind)
        await site.client.routing.declare_queue(queue)
        await site.client.routing.bind("events", queue=queue, routing_key="1")
    await east.client.routing.bind("events", exchange="amq.fanout", routing_key="1")
    await east.client.routing.bind("amq.direct", queue="audit")
    await west.client.routing.declare_queue("bystander")
    await west.client.routing.bind("amq.fanout", queue="bystander")
    await copy(west)

    async def received():
        for key in range(20):
            await west.client.routing.publish("events", b"x", routing_key=str(key))
        return [len(await west.drain(queue)) for queue in ("own", "bystander")]

    assert await received() == [20, 0]
    with pytest.raises(QuorumqError, match="read-only"):
        await west.client.routing.publish("amq.direct", b"meant for the source")
    await west.promote()
    assert all(await received())
    assert await west.drain("audit")


@longer
@two_sites(nodes=1)
async def test_an_exchange_stays_while_the_standbys_own_queues_are_bound_to_it(east, west):
    names = "deleted", "unmirrored"
    for name in names:
        await east.client.routing.declare_exchange(name, "fanout")
    await copy(west)
    await west.client.routing.declare_queue("own")
    for name in names:
        await west.client.routing.bind(name, queue="own")
    await east.client.routing.delete_exchange("deleted")
    await west.caught_up()
    await delete(west)
    for name in names:
        await west.client.routing.publish(name, name.encode())
    assert await west.drain("own") == [b"deleted", b"unmirrored"]


@longer
@two_sites(nodes=1, kind=MqttCluster)
async def test_sessions_shares_and_mappings_leave_the_standbys_devices_alone(east, west):
    device = await east.cluster.resume("remote")
    for topic_filter in "#", "$share/g/#":
        await device.subscribe(topic_filter)
    await east.client.admin.create_topic("data")
    await east.client.mqtt.set_mapping("#", topic="data")
    await east.client.mqtt.set_mapping("#", exchange="amq.fanout")
    await west.client.routing.declare_queue("own")
    await west.client.routing.bind("amq.fanout", queue="own")
    await device.publish("state", b"on", retain=True)
    assert "topic default/mqtt.retained" in by_subject((await copy(west)).notices)

    local = await west.cluster.resume("local")
    await local.subscribe("t")
    for qos in 0, 1, 2:
        await local.publish("t", b"device", qos)
    await west.client.routing.publish("amq.fanout", b"exchange", routing_key="t")
    assert [one.payload for one in await local.take_within(2)] == [b"device"] * 3
    assert await west.drain("own") == [b"exchange"]


@longer
@two_sites(nodes=1, kind=MqttCluster)
async def test_a_mirrored_binding_does_not_stop_the_devices_behind_a_local_mapping(east, west):
    await east.client.routing.declare_queue("audit")
    await east.client.routing.bind("amq.fanout", queue="audit")
    await west.client.mqtt.set_mapping("#", exchange="amq.fanout")
    await copy(west)
    local = await west.cluster.connect("local")
    await local.subscribe("t")
    assert [await local.publish("t", b"x", qos) for qos in (1, 2)] == [0, 0]
    assert len(await local.take_within(2)) == 2


@longer
@with_clients
async def test_wildcards_of_jms_do_not_cross_between_copies_and_own_destinations(
    _east, west, old, new
):
    await old.jms.send(WireQueue("q.copied"), "copied")
    await old.jms.consume(WireTopic("t.>"), subscription_name="s")
    await copy(west)
    await new.jms.send(WireTopic("t.own"), "news")
    assert not await west.client.admin.list_subscriptions("t.own")
    await new.jms.send(WireQueue("q.own"), "own")
    consumer = await new.jms.consume(WireQueue("q.>"))
    assert [text_of(one) for one in await consumer.rest()] == ["own"]
    await west.promote()
    assert text_of(await consumer.receive(20)) == "copied"


@two_sites(nodes=1)
async def test_rights_and_quotas_apply_only_to_copies_which_keep_them_when_set_aside(east, west):
    for name in "orders", "payments":
        await east.client.admin.create_topic(name)
    for site, user in (east, "reader"), (east, "chief"), (west, "local"):
        await site.client.security.create_user(user)
    security = east.client.security
    await security.grant("chief", "admin", cluster=True)
    await security.grant("reader", "consume", topic="*/*")
    await security.grant("*", "consume", topic="default/pay*", deny=True)
    await security.set_quota(namespace="default", partitions_max=2)
    await west.client.security.grant("local", "consume", topic="*/*")
    await copy(west)
    await west.client.admin.create_topic("payroll")
    await west.client.admin.create_topic("own")

    def readers(topic):
        return [user for user in ("reader", "local") if may(west, user, Action.CONSUME, topic)]

    assert readers("default/orders") == ["reader", "local"]
    assert readers("default/payments") == []
    assert readers("default/payroll") == readers("default/own") == ["local"]
    assert may(west, "chief", Action.ADMIN)
    await east.client.admin.delete_topic("payments")
    await west.caught_up()
    assert readers(*set_aside(west)) == []
    await west.client.security.grant("reader", "consume", topic="*/*")
    assert readers("default/own") == ["reader", "local"]
    await west.promote()
    with pytest.raises(QuorumqError, match="quota"):
        await west.client.admin.create_topic("more")


@pytest.mark.exhaustive
@two_sites(nodes=1)
async def test_deleting_a_mirror_removes_exactly_what_it_has_brought(east, west):
    for site, name in (east, "theirs"), (west, "ours"):
        await define(site, name)
        await site.client.routing.declare_exchange("common", "fanout")
        await site.client.security.grant("*", "describe", topic="common")
    for number in range(120):  # They take several commands.
        await east.client.security.grant("theirs", "consume", topic=f"t{number}")
    before = await definitions(west)
    status = await copy(west)
    assert "user ours" in str(status.notices)
    await west.client.security.create_token("theirs")
    await delete(west)
    assert await definitions(west) == before
    assert not list(west.catalog.pages.scan(b"m", b"n"))


@longer
@two_sites(nodes=1)
async def test_deleting_a_failback_keeps_the_former_sources_definitions(east, west):
    await define(east, "kept")
    before = await definitions(east)
    await copy(west)
    await west.promote()
    await copy(east, "back")
    await delete(east, "back")
    assert await definitions(east) == before


@longer
@two_sites(nodes=1)
async def test_what_a_rehearsed_promotion_has_left_is_reconciled_by_the_next_mirror(east, west):
    await define(east, "leaver")
    await copy(west)
    await west.promote(force=True)
    await delete(west)
    await west.client.security.create_user("local")
    await east.client.security.delete_user("leaver")
    await east.client.policies.delete_policy("leaver")
    problems = by_subject((await copy(west)).problems)
    assert problems["user leaver"] == problems["policy default/leaver"] == LEFTOVER
    await replace(west, NAME)
    assert (list(west.catalog.users), list(west.catalog.tokens)) == (["local"], [])


@longer
@two_sites(nodes=1)
async def test_clusters_that_mirror_each_other_do_not_return_definitions(east, west):
    await define(east, "ann")
    await copy(west)
    await copy(east)
    before = await definitions(east)
    await delete(west)
    await east.caught_up()
    assert await definitions(east) == before


@longer
@two_sites(nodes=1)
async def test_a_queue_that_is_set_aside_sends_no_dead_letters(east, west):
    await east.client.admin.create_topic("jobs")
    for name in "jobs", "dead":
        await west.client.admin.create_topic(name)
    await west.client.admin.create_subscription(
        "jobs", "queue", kind="queue", dead_letter_topic="dead"
    )
    await west.client.send("jobs", b"job")
    await copy(west)
    await replace(west, NAME)
    assert await drain(west.client, *set_aside(west), "dead_letter") == [b"job"]
    assert await west.read("dead") == []


@longer
@two_sites(nodes=1)
async def test_a_redrive_ends_when_its_topic_is_set_aside(east, west):
    admin = west.client.admin
    await east.client.admin.create_topic("dead")
    for name in "jobs", "dead":
        await admin.create_topic(name)
    await admin.create_subscription("jobs", "queue", kind="queue", dead_letter_topic="dead")
    for _ in range(20):
        await west.client.send("jobs", b"job")
    await drain(west.client, "jobs", "dead_letter")
    await admin.redrive("dead", records_per_s_max=1)
    await copy(west)
    await replace(west, NAME)
    assert 0 < len(await west.drain("jobs")) < 10


@longer
@with_clients
async def test_an_exclusive_queue_is_spared_by_a_promoted_policy(east, west, _old, new):
    await east.client.policies.set_policy("cap", "", length_max=2)
    await new.amqp.declare("own", exclusive=True)
    for _ in range(5):
        await west.client.routing.publish("", b"x", routing_key="own")
    await copy(west)
    await west.promote()
    await asyncio.sleep(2)
    assert await new.amqp.count("own") == 5


@longer
@with_clients
async def test_a_local_kafka_group_is_neither_overwritten_nor_deleted(east, west, old, new):
    for site, clients in (east, old), (west, new):
        await coordinator_for(site.cluster, "g")
        await clients.kafka.create_topic("orders")
        await enter(clients.kafka, 7)
    (before,) = west.catalog.objects_of(GROUP_KIND)
    await copy(west)
    await delete(west)
    assert west.catalog.objects_of(GROUP_KIND) == [before]
