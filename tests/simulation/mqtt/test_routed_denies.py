"""Checks that a deny of `consume` follows bindings and inbound mappings."""

import asyncio

from quorumq.v1 import messaging_pb2, mqtt_pb2, routing_pb2
from tests.simulation.api.secured import caller, refused, root
from tests.simulation.mqtt.test_rights import run
from tests.simulation.rights.test_resolved_names import declare

__all__ = ["run"]


async def bind(site, source, **binding):
    request = routing_pb2.BindRequest(bindings=[{"source": source, **binding}])
    await site.manage.routing.bind(request, root())


async def pull(site, user, queue, wait_ms=0):
    request = messaging_pb2.PullRequest(
        topic=queue, subscription="queue", request_id=user, wait_ms=wait_ms
    )
    return str(await site.manage.receive(request, caller(site.tokens[user].secret)()))


def test_a_deny_on_an_exchange_ends_reading_behind_its_bindings(run):
    async def scenario(site):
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

    run(scenario)


def test_a_new_binding_gives_a_waiting_reader_nothing_that_is_denied(run):
    async def scenario(site):
        await site.user("ann", "consume default/*", "deny consume amq.fanout")
        await declare(site, "tap")
        waiting = asyncio.create_task(pull(site, "ann", "tap", 5_000))
        await asyncio.sleep(1.3)
        await bind(site, "amq.fanout", queue="tap")
        request = routing_pb2.PublishRequest(exchange="amq.fanout", records=[{"value": b"SECRET"}])
        await site.manage.routing.publish(request, root())
        with refused("PERMISSION_DENIED"):
            await waiting

    run(scenario)


def test_a_deny_on_mqtt_topics_covers_what_they_are_mapped_to_unless_that_is_granted_by_name(run):
    async def scenario(site):
        await site.user("ann", "consume default/*", "deny consume mqtt-topic:default/dev/+/keys")
        for queue, key in ("bound", "dev.#"), ("bound-heat", "dev.*.heat"):
            await declare(site, queue)
            await bind(site, "amq.topic", queue=queue, routing_key=key)
        for queue in "mapped", "mapped-heat":
            await declare(site, queue)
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
        for queue in "mapped", "bound":
            assert "WARM" in await pull(site, "ann", f"{queue}-heat", 1_000)
            with refused("PERMISSION_DENIED", "routed to it"):
                await pull(site, "ann", queue)
            await site.grant("ann", f"consume {queue}")
            assert "SECRET" in await pull(site, "ann", queue, 1_000)

    run(scenario)
