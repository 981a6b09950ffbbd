"""Tests that an import gives no user more than it had in RabbitMQ."""

import pytest

from node.protocols.amqp import methods as m
from quorumq.v1.security_pb2 import ListQuotasRequest
from tests.simulation.amqp.client import ClosedByServer
from tests.simulation.api.secured import Secured, root
from tests.simulation.management.harness import ADA, ALL, PASSWORD, with_shop
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.stomp.client import StompFailure

pytestmark = pytest.mark.longer

PLACE = {"user": "ada", "vhost": "shop"}


def export(pattern=".*", exchange="ada.events", kind="topic", limits=None, **keys):
    return {
        "users": [{"name": "ada", "password": PASSWORD, "limits": limits or {}}],
        "permissions": [PLACE | dict.fromkeys(ALL, pattern)],
        "topic_permissions": [PLACE | {"exchange": exchange, "write": ".*", "read": ".*"} | keys],
        "exchanges": [{"vhost": "shop", "name": exchange, "type": kind}],
        "queues": [{"vhost": "shop", "name": "inbox"}],
    }


async def is_allowed(cluster, method):
    channel = await cluster.channel(**ADA)
    try:
        await method(channel)
        await channel.count("inbox")
    except ClosedByServer as closed:
        if "ACCESS_REFUSED" not in str(closed):
            raise
        return False
    return True


async def rights_on(cluster, exchange):
    async def write(channel):
        await channel.call(m.ConfirmSelect())
        channel.publish("other.orders", exchange=exchange)
        await channel.take(kind=m.BasicAck)

    async def read(channel):
        await channel.call(m.QueueBind(queue="inbox", exchange=exchange, routing_key="#"))

    return {use.__name__ for use in (write, read) if await is_allowed(cluster, use)}


@pytest.mark.parametrize(
    ("pattern", "exchange"),
    [
        (".*", "ada.events"),
        (r"^(inbox|ada\.events)$", "ada.events"),
        (r"^(inbox|ada.*)$", "ada:events"),
    ],
)
@with_shop
async def test_a_right_that_is_limited_to_some_keys_is_withheld(cluster, api, *, pattern, exchange):
    await api.require("POST", "definitions", export(pattern, exchange))
    assert await rights_on(cluster, exchange) == {"write", "read"}
    reason = await api.refusal("POST", "definitions", export(pattern, exchange, write="^ada"))
    assert f"write on {exchange} is withheld" in reason
    assert await rights_on(cluster, exchange) == {"read"}
    await api.refusal("POST", "definitions", export(pattern, exchange, write="^ada", read=""))
    assert await rights_on(cluster, exchange) == set()
    await (await cluster.channel(**ADA)).declare("inbox", durable=True)


@with_shop
async def test_a_topic_permission_restricts_the_rights_of_an_earlier_import(cluster, api):
    await api.require("POST", "definitions", export())
    later = {"topic_permissions": export(read="^ada")["topic_permissions"]}
    await api.refusal("POST", "definitions", later)
    assert await rights_on(cluster, "ada.events") == {"write"}


@with_shop
async def test_a_topic_permission_on_another_type_of_exchange_restricts_nothing(cluster, api):
    await api.require("POST", "definitions", export(kind="direct", write="", read=""))
    assert await rights_on(cluster, "ada.events") == {"write", "read"}


@pytest.mark.parametrize("sections", [("permissions", "topic_permissions"), ("topic_permissions",)])
@with_shop
async def test_a_restriction_on_amq_topic_covers_mqtt_and_stomp(cluster, api, *, sections):
    await api.require("POST", "definitions", export(exchange="amq.topic"))
    await (await cluster.stomp("shop", "ada", PASSWORD)).publish("/topic/other.orders", b"")
    restricted = export(exchange="amq.topic", write="^ada", read="^ada")
    await api.refusal("POST", "definitions", {name: restricted[name] for name in sections})
    with pytest.raises(StompFailure, match="lacks the right"):
        await (await cluster.stomp("shop", "ada", PASSWORD)).publish("/topic/other.orders", b"")
    with pytest.raises(StompFailure, match="lacks the right"):
        await (await cluster.stomp("shop", "ada", PASSWORD)).subscribe("/topic/other.orders")
    with pytest.raises(MqttFailure, match="no right on the MQTT topics"):
        await cluster.mqtt("shop:ada", PASSWORD)


@with_shop
async def test_a_user_s_connection_limit_becomes_a_quota(cluster, api):
    await api.add_ada()
    await Secured(cluster).quota(principal="ada", produce_bytes_per_s=1_000_000)
    await api.require("POST", "definitions", export(limits={"max-connections": 1}))
    await cluster.stomp("shop", "ada", PASSWORD)
    with pytest.raises(StompFailure, match="connections"):
        await cluster.stomp("shop", "ada", PASSWORD)
    listed = await Secured(cluster).manage.security.list_quotas(ListQuotasRequest(), root())
    assert [one.quota.produce_bytes_per_s for one in listed.quotas] == [1_000_000]


@pytest.mark.parametrize("limit", ["max-connections", "max-channels"])
@with_shop
async def test_a_user_that_may_not_connect_gets_no_rights(cluster, api, *, limit):
    await api.require("POST", "definitions", export())
    await api.require("POST", "definitions", export(limits={limit: 0}))
    assert await rights_on(cluster, "ada.events") == set()
