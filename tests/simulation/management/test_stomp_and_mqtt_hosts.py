"""Tests that STOMP and MQTT clients reach the virtual host that they name, and no other."""

import asyncio

import pytest

from jepsen.clients import mqtt_packets as p
from quorumq.v1.security_pb2 import (
    ACL_ACTION_PRODUCE,
    AclEntry,
    CreateTokenRequest,
    GrantAccessRequest,
)
from tests.simulation.api.secured import Secured, root
from tests.simulation.management.harness import ALL, PASSWORD, ROOT, with_shop
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import NEVER_EXPIRES, with_mqtt
from tests.simulation.stomp.client import StompFailure
from tests.simulation.stomp.harness import with_stomp

pytestmark = pytest.mark.longer

BAD_LOGIN = 0x86
QUOTA_EXCEEDED = 0x97
HOST_NAMES = None, "", "/", "localhost", "10.1.2.3", "::1", "LOCALHOST:61613", "mq.example.org"


async def token_of(cluster, user):
    security = Secured(cluster).manage.security
    return (await security.create_token(CreateTokenRequest(user=user), root())).secret


async def mails(cluster, vhost):
    return await (await cluster.channel(**ROOT | {"vhost": vhost})).count("mail")


@with_shop
async def test_stomp_s_host_is_a_virtual_host_or_the_broker_s_name(cluster, api):
    for host in ("shop", *HOST_NAMES):
        await (await cluster.stomp(host)).publish("/queue/mail", b"hello")
    assert await mails(cluster, "shop") == 1
    assert await mails(cluster, "/") == len(HOST_NAMES)
    consumer = await cluster.stomp("shop")
    await consumer.subscribe("/queue/mail")
    assert len(await consumer.take_within(2)) == 1
    for mistyped in ("shpo", "Shop", "/shop"):
        with pytest.raises(StompFailure, match=f"virtual host '{mistyped}' does not exist"):
            await cluster.stomp(mistyped)
    await api.put("vhosts/shop.test")
    with pytest.raises(StompFailure, match="does not exist"):
        await cluster.stomp("shop.tset")


@with_shop(settings={"http_allowed_hosts": ("activemq",), "amqp_virtual_hosts": ("eu",)})
async def test_settings_list_the_broker_s_names_and_the_virtual_hosts(cluster, api):
    for host in ("activemq", "/", "eu"):
        await (await cluster.stomp(host)).publish("/queue/mail", b"hello")
    assert await mails(cluster, "eu") == 1
    for host in ("shop", "other"):
        with pytest.raises(StompFailure, match="does not exist"):
            await cluster.stomp(host)


@with_stomp
async def test_any_host_name_works_while_no_virtual_host_is_defined(cluster):
    for host in ("activemq", "x" * 300, "/prod"):
        await (await cluster.connect(host=host)).publish("/queue/mail", host[:5].encode())
    for host, expected in ((None, [b"activ", b"xxxxx"]), ("/prod", [b"/prod"])):
        consumer = await cluster.connect(host=host)
        await consumer.subscribe("/queue/mail")
        assert [one.body for one in await consumer.take_within(2)] == expected


@with_mqtt
async def test_any_user_name_works_while_no_virtual_host_is_defined(cluster):
    subscriber = await cluster.connect("subscriber")
    await subscriber.subscribe("heat")
    await (await cluster.connect("device", user="00:1b:44:11")).publish("heat", b"20")
    assert await subscriber.payloads(1) == [b"20"]


@with_shop(nodes=3)
async def test_mqtt_s_virtual_hosts_share_no_session_and_no_message(cluster, api):
    await api.add_ada(**ALL)
    kept = {"clean_start": False, "session_expiry": NEVER_EXPIRES}
    own = await cluster.mqtt("shop:ada", PASSWORD, "device", **kept)
    other = await cluster.mqtt(":token", client_id="device", node_id=2, **kept)
    for client in (own, other):
        await client.subscribe("#")
    await own.disconnect()
    will = p.Packet(p.PUBLISH, topic="gone", payload=b"will", qos=1)
    publisher = await cluster.mqtt("shop::token", client_id="publisher", node_id=3, will=will)
    await publisher.publish("heat", b"retained", retain=True)
    await publisher.disconnect(0x04)
    own = await cluster.mqtt("shop:ada", PASSWORD, "device", node_id=2, **kept)
    assert await own.payloads(2) == [b"retained", b"will"]
    for client in (own, other):
        await client.subscribe("heat")
    assert await own.payloads(1) == [b"retained"]
    assert await other.take_within(2) == []
    await other.ping()


@with_shop
async def test_mqtt_refuses_a_mistyped_virtual_host(cluster, api):
    await api.add_ada(**ALL)
    token = await token_of(cluster, "ada")
    for password in (PASSWORD, token):
        assert await (await cluster.mqtt("shop:ada", password)).publish("heat") < p.FAILURE
        with pytest.raises(MqttFailure) as failure:
            await cluster.mqtt("shpo:ada", password)
        assert failure.value.reason == BAD_LOGIN


@with_shop
async def test_mqtt_keeps_its_virtual_host_when_it_renews_its_login(cluster, api):
    await api.add_ada(**ALL)
    sasl = {"auth_method": "PLAIN", "auth_data": f"\0ada\0{PASSWORD}".encode()}
    client = await cluster.mqtt("shop:ada", None, **sasl)
    await client.call(p.AUTH, p.AUTH, reason=0x19, properties=sasl)
    await client.subscribe("heat")
    await client.publish("heat", b"20")
    assert await client.payloads(1) == [b"20"]
    await api.put("vhost-limits/shop/max-connections", value=1)
    with pytest.raises(StompFailure, match="connection limit"):
        await cluster.stomp("shop")


@with_shop
async def test_the_connection_limit_covers_stomp_and_mqtt(cluster, api):
    await api.put("vhost-limits/shop/max-connections", value=2)
    first = await cluster.stomp("shop")
    await cluster.mqtt("shop::token")
    await cluster.stomp("localhost")
    with pytest.raises(StompFailure, match="connection limit"):
        await cluster.stomp("shop")
    with pytest.raises(MqttFailure) as failure:
        await cluster.mqtt("shop::token", client_id="second")
    assert failure.value.reason == QUOTA_EXCEEDED
    await first.call("DISCONNECT")
    await asyncio.sleep(5)
    await cluster.stomp("shop")


@with_shop
async def test_a_right_on_mqtt_topics_admits_to_a_limited_virtual_host(cluster, api):
    await api.add_ada()
    await api.put("vhost-limits/shop/max-connections", value=1)
    with pytest.raises(MqttFailure, match="no right in this virtual host"):
        await cluster.mqtt("shop:ada", PASSWORD)
    entry = AclEntry(principal="ada", action=ACL_ACTION_PRODUCE, topic="mqtt-topic:shop/heat")
    await Secured(cluster).manage.security.grant_access(GrantAccessRequest(entries=[entry]), root())
    assert await (await cluster.mqtt("shop:ada", PASSWORD)).publish("heat") < p.FAILURE


@with_shop
async def test_the_clients_of_the_last_virtual_host_stay_out_after_its_deletion(cluster, api):
    clients = await cluster.stomp("shop"), await cluster.mqtt("shop::token")
    await clients[0].publish("/queue/mail", b"hello")
    bystander = await cluster.stomp("localhost")
    await api.require("DELETE", "vhosts/shop")
    for client in clients:
        await client.closing()
    await bystander.publish("/queue/mail", b"hello")
    with pytest.raises(StompFailure, match="does not exist"):
        await cluster.stomp("shop")
    await api.put("users/ada", password=PASSWORD, tags="administrator")
    with pytest.raises(MqttFailure, match="does not exist"):
        await cluster.mqtt("shop:ada", await token_of(cluster, "ada"))
