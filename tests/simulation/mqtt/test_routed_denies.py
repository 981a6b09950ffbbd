"""Checks that a deny of `consume` follows bindings, dead letters, alternates and mappings."""

import asyncio

import pytest

from node.api.auth import routed_denies
from node.api.auth.forwards import index as forward_index
from quorumq.v1 import admin_pb2, mqtt_pb2, policies_pb2, queues_pb2, routing_pb2
from tests.simulation.api.secured import caller, refused, root
from tests.simulation.mqtt.routed import bind, check, exchange, pull, queue, to_queue
from tests.simulation.mqtt.users import NOT_AUTHORIZED, topics, with_mqtt_users
from tests.simulation.rights.test_resolved_names import declare


@with_mqtt_users
async def test_a_deny_on_an_exchange_ends_reading_behind_its_bindings(site):
    for user in "ann", "bob":
        await site.user(user, "admin default/*")
    await declare(site, "tap")
    await bind(site, "amq.direct", exchange="amq.fanout")
    await bind(site, "amq.fanout", queue="tap")
    waiting = asyncio.create_task(pull(site, "ann", "tap", 5_000))
    await asyncio.sleep(1)
    await site.grant("ann", "deny consume amq.direct")
    with refused("PERMISSION_DENIED"):
        await waiting
    with refused("PERMISSION_DENIED", "routed to it"):
        await pull(site, "ann", "tap")
    unbinding = routing_pb2.UnbindRequest(bindings=[{"source": "amq.fanout", "queue": "tap"}])
    with refused("PERMISSION_DENIED", "routed to it"):
        await site.manage.routing.unbind(unbinding, caller(site.tokens["ann"].secret)())
    request = routing_pb2.PublishRequest(exchange="amq.direct", records=[{"value": b"SECRET"}])
    await site.manage.routing.publish(request, root())
    assert "SECRET" in await pull(site, "bob", "tap", 1_000)


@with_mqtt_users
async def test_a_new_binding_gives_a_waiting_reader_nothing_that_is_denied(site):
    await site.user("ann", "consume default/*", "deny consume amq.fanout")
    await declare(site, "tap")
    waiting = asyncio.create_task(pull(site, "ann", "tap", 5_000))
    await asyncio.sleep(1.3)
    await bind(site, "amq.fanout", queue="tap")
    request = routing_pb2.PublishRequest(exchange="amq.fanout", records=[{"value": b"SECRET"}])
    await site.manage.routing.publish(request, root())
    with refused("PERMISSION_DENIED"):
        await waiting


@pytest.mark.longer
@with_mqtt_users
async def test_a_deny_on_mqtt_topics_covers_what_they_are_mapped_to_unless_that_is_granted_by_name(
    site,
):
    await site.user("ann", "consume default/*", "deny consume mqtt-topic:default/dev/+/keys")
    for queue_name, key in ("bound", "dev.#"), ("bound-heat", "dev.*.heat"):
        await declare(site, queue_name)
        await bind(site, "amq.topic", queue=queue_name, routing_key=key)
    for queue_name in "mapped", "mapped-heat":
        await declare(site, queue_name)
    for mapping in (
        {"topic_filter": "dev/#", "topic": "mapped"},
        {"topic_filter": "dev/+/heat", "topic": "mapped-heat"},
        {"topic_filter": "#", "exchange": "amq.topic", "swap_dots": True},
    ):
        request = mqtt_pb2.SetMqttMappingRequest(mapping=mapping)
        await site.manage.mqtt_admin.set_mqtt_mapping(request, root())
    device = await site.connect("root", "device")
    await device.publish("dev/7/keys", b"SECRET")
    await device.publish("dev/7/heat", b"WARM")
    for queue_name in "mapped", "bound":
        assert "WARM" in await pull(site, "ann", f"{queue_name}-heat", 1_000)
        with refused("PERMISSION_DENIED", "routed to it"):
            await pull(site, "ann", queue_name)
        await site.grant("ann", f"consume {queue_name}")
        assert "SECRET" in await pull(site, "ann", queue_name, 1_000)


async def policy(site, pattern, **settings):
    wanted = {"name": "p", "pattern": pattern, "settings": settings}
    request = policies_pb2.SetPolicyRequest(policy=wanted, allow_data_loss=True)
    await site.manage.policies.set_policy(request, root())


@pytest.mark.longer
@pytest.mark.parametrize(("shared", "is_early"), [(True, True), (True, False), (False, False)])
@with_mqtt_users
async def test_a_deny_follows_dead_letters_by_their_keys_and_through_further_queues(
    site, *, shared, is_early
):
    await site.user("ann", "consume default/*", *["deny consume pay.*"] * is_early)
    route = {"dead_letter_exchange": "amq.topic", "dead_letter_routing_key": "pay.dead"}
    await queue(site, "last", shared)
    await queue(site, "retry", shared, message_ttl_ms=1, **to_queue("last"))
    await queue(site, "other", shared)
    await bind(site, "amq.topic", queue="retry", routing_key="*.dead")
    await bind(site, "amq.topic", queue="other", routing_key="shop.#")
    await queue(site, "pay.a@b", shared, message_ttl_ms=1, **route)
    await site.grant("ann", "deny consume pay.*")
    records = [{"value": b"SECRET", "subject": "pay.a@b"}]
    await site.manage.routing.publish(routing_pb2.PublishRequest(records=records), root())
    await check(site, closed=["retry", "last"], readable=["other"])
    await site.grant("ann", "consume last")
    assert "SECRET" in await pull(site, "ann", "last", 5_000)
    await site.manage.queues.delete_queue(queues_pb2.DeleteQueueRequest(name="pay.a@b"), root())
    await check(site, closed=["retry"])


@with_mqtt_users
async def test_creating_the_target_of_a_denied_queue_gives_no_access(site):
    ann = await site.user("ann", "admin default/*", "deny consume pay", "deny consume log a")
    await queue(site, "pay", dead_letter_exchange="later")
    await site.topic("log")
    for name in "ab":
        config = {"kind": admin_pb2.SUBSCRIPTION_KIND_QUEUE, "dead_letter_topic": name}
        request = admin_pb2.CreateSubscriptionRequest(topic="log", name=name, config=config)
        await site.manage.admin.create_subscription(request, root())
    with refused("PERMISSION_DENIED", "dead-lettered there"):
        await declare(site, "a", ann, **to_queue("b"))
    for name in "ab":
        await declare(site, name, ann)
    await check(site, closed=["a"], readable=["b"])
    with refused("PERMISSION_DENIED", "dead-lettered there"):
        await exchange(site, "later", ann, alternate_exchange="amq.fanout")
    await exchange(site, "later", ann)
    binding = routing_pb2.BindRequest(bindings=[{"source": "later", "queue": "b"}])
    with refused("PERMISSION_DENIED", "dead-lettered there"):
        await site.manage.routing.bind(binding, ann())
    await site.grant("ann", "deny consume keyless")
    await queue(site, "keyless", dead_letter_exchange="")
    await bind(site, "amq.direct", queue="keyless", routing_key="key")
    await declare(site, "key", ann)
    await check(site, closed=["key"], readable=["b"])


@pytest.mark.longer
@with_mqtt_users
async def test_a_deny_follows_policies_and_alternate_exchanges(site):
    await site.user("ann", "consume default/*", "deny consume pay*")
    for name in "pay", "shop", "tap":
        await queue(site, name)
    await exchange(site, "payments")
    await bind(site, "amq.fanout", queue="tap")
    for setting in "dead_letter_exchange", "alternate_exchange":
        await policy(site, "pay", **{setting: "amq.fanout"})
        await check(site, closed=["tap"], readable=["shop"])
        await policy(site, "shop", **{setting: "amq.fanout"})
        await check(site, closed=["tap"])
        await site.manage.queues.delete_queue(queues_pb2.DeleteQueueRequest(name="tap"), root())
        await queue(site, "tap")
        await bind(site, "amq.fanout", queue="tap")
        await check(site, readable=["tap"])
    await exchange(site, "between", alternate_exchange="amq.fanout")
    waiting = asyncio.create_task(pull(site, "ann", "tap", 5_000))
    await asyncio.sleep(1.3)
    assert not waiting.done()
    await queue(site, "pay2", dead_letter_exchange="between")
    with refused("PERMISSION_DENIED"):
        await waiting


@pytest.mark.longer
def test_many_denied_queues_neither_hide_a_target_nor_close_other_queues(monkeypatch):
    async def scenario(site):
        await site.user("ann", "consume default/*", "deny consume pay*")
        for number in range(12):
            await queue(site, f"pay{number}", **to_queue("dead" if number == 9 else "common"))
            await queue(site, f"shop{number}", **to_queue("theirs"))
        for name in "dead", "theirs":
            await queue(site, name)
        for expected in {"closed": ["dead"]}, {"readable": ["theirs", "shop1"]}:
            for node in site.cluster.nodes.values():
                node.broker.catalog.route_index = None  # A restart does that.
            await check(site, **expected)

    monkeypatch.setattr(forward_index, "_STEPS_PER_TURN", 1)
    monkeypatch.setattr(forward_index, "_NAMES_PER_LISTING", 2)
    monkeypatch.setattr(routed_denies, "FORWARDING_BINDINGS_MAX", 5)
    with_mqtt_users.run(scenario)


@pytest.mark.longer
@pytest.mark.parametrize("target", [{"topic": "pay"}, {"exchange": "amq.fanout"}])
@with_mqtt_users
async def test_a_deny_follows_an_outbound_mapping(site, *, target):
    async def received():
        records = [{"value": b"x", "subject": "pay/1"}]
        request = routing_pb2.PublishRequest(exchange="amq.fanout", records=records)
        await site.manage.routing.publish(request, root())
        await device.publish("open", b"x")
        await asyncio.sleep(2)
        return sorted(await topics(ann))

    await site.user("ann", "consume default/*", "deny consume mqtt-topic:default/pay/keys")
    await queue(site, "pay")
    await bind(site, "amq.fanout", queue="pay")
    mapping = {"topic_filter": "pay/#", "direction": mqtt_pb2.MQTT_DIRECTION_BOTH, **target}
    request = mqtt_pb2.SetMqttMappingRequest(mapping=mapping)
    await site.manage.mqtt_admin.set_mqtt_mapping(request, root())
    ann, device = await site.connect("ann", "a"), await site.resume("root", "d")
    await ann.subscribe("#")
    assert await received() == ["open", "pay/1"]
    await site.revoke("ann", "deny consume mqtt-topic:default/pay/keys")
    await site.grant("ann", f"deny consume {next(iter(target.values()))}")
    assert await received() == ["open"]
    await check(site, closed=["mqtt-session-d"])
    for topic_filter in "pay/+", "$share/g/+/1":
        assert await ann.subscribe(topic_filter) == NOT_AUTHORIZED
    await site.grant("ann", "consume mqtt-topic:default/pay/#")
    assert await received() == ["open", "pay/1"]
