"""Tests the life of an MQTT connection: CONNECT, logins, keep-alive, bad input and WebSocket."""

import asyncio
import gc
import hashlib
import hmac
from base64 import b64decode, b64encode
from collections import Counter

import pytest
from wsproto import ConnectionType, WSConnection, events

from jepsen.clients import mqtt_packets as p
from node.api.auth.options import AuthMode
from node.api.mqtt.model import CLIENT_ID_BYTES_MAX
from node.base.records.ingest import BYTES_LIMIT
from node.messaging.mqtt.retained.service import RetainedMessages
from node.protocols.connection.phased import LOGIN_S_MAX
from node.protocols.mqtt.server import MqttWebSocketServer
from quorumq.v1 import connections_pb2, security_pb2
from tests.simulation.api.secured import Secured, root
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.mqtt.client import MqttFailure
from tests.simulation.mqtt.harness import with_mqtt
from tests.simulation.protocol_servers import NO_PORT
from tests.simulation.sockets import ClientTransport


async def refusal(cluster, client_id="c", **options):
    with pytest.raises(MqttFailure) as failure:
        await cluster.connect(client_id, **options)
    return failure.value.reason


@with_mqtt
async def test_connect_is_answered_as_each_version_requires(cluster):
    first, second = await cluster.connect(""), await cluster.connect("", clean_start=False)
    ids = {one.connack.properties["assigned_client_id"] for one in (first, second)}
    assert len(ids) == 2
    assert first.connack.properties["packet_size_max"] == BYTES_LIMIT
    await (await cluster.connect("", version=4)).ping()
    assert await refusal(cluster, "", version=4, clean_start=False) == 2
    assert await refusal(cluster, "x" * (CLIENT_ID_BYTES_MAX + 1)) == 0x85
    assert await refusal(cluster, version=2) == 1
    assert await refusal(cluster, receive_max=0) == 0x82
    assert await refusal(cluster, topic_alias=1) == 0x81
    assert await refusal(cluster, auth_method="GSSAPI") == 0x8C
    assert await refusal(cluster, will=p.message("a/#")) == 0x82
    assert await refusal(cluster, version=4, password="alone") is None
    early, silent, eager = cluster.socket(), cluster.socket(), cluster.socket()
    early.send(p.PINGREQ)
    await early.closing()
    assert not early.packets
    eager.write(p.encode_connect("eager") + p.encode(p.Packet(p.PINGREQ), 5))
    await eager.answer(p.PINGRESP)
    assert eager.packets[0].kind == p.CONNACK
    await asyncio.sleep(LOGIN_S_MAX + 1)
    assert silent.is_closed
    assert not eager.is_closed


VIOLATIONS = {
    "a second CONNECT": (p.encode_connect("again"), 0x82),
    "a packet of the server": (b"\xd0\x00", 0x82),
    "a reserved type": (b"\x00\x00", 0x81),
    "reserved flags": (b"\x80\x07\x00\x01\x00\x00\x01a\x00", 0x81),
    "a long length": (b"\x30\xff\xff\xff\xff\x01", 0x81),
    "a padded length": (b"\xc0\x80\x00", 0x81),
    "too large": (b"\x30\xff\xff\xff\x7f", 0x95),
    "QoS 3": (b"\x36\x06\x00\x01a\x00\x01\x00", 0x81),
    "DUP at QoS 0": (b"\x38\x04\x00\x01a\x00", 0x81),
    "packet id 0": (b"\x32\x06\x00\x01a\x00\x00\x00", 0x82),
    "a surrogate": (b"\x30\x06\x00\x03\xed\xa0\x80\x00", 0x81),
    "U+0000": (b"\x30\x04\x00\x01\x00\x00", 0x81),
    "a wildcard in a name": (p.encode(p.message("a/+"), 5), 0x82),
    "no topic": (p.encode(p.message(""), 5), 0x82),
    "an unset alias": (p.encode(p.message("", topic_alias=1), 5), 0x82),
    "alias 0": (p.encode(p.message("a", topic_alias=0), 5), 0x94),
    "a high alias": (p.encode(p.message("a", topic_alias=65), 5), 0x94),
    "a repeated property": (b"\x30\x08\x00\x01a\x04\x01\x00\x01\x00", 0x82),
    "a subscription id": (p.encode(p.message("a", subscription_ids=[1]), 5), 0x82),
    "a wildcard to respond to": (p.encode(p.message("a", response_topic="#"), 5), 0x82),
    "many properties": (p.encode(p.message("a", user_properties=[("", "")] * 901), 5), 0x97),
    "no filter": (b"\x82\x03\x00\x01\x00", 0x82),
    "a bad filter": (b"\x82\x08\x00\x01\x00\x00\x02a#\x00", 0x82),
    "a bad filter to remove": (p.encode_filters(p.UNSUBSCRIBE, 1, ["a", "a/#/b"], 5), 0x82),
    "an empty filter to remove": (p.encode_filters(p.UNSUBSCRIBE, 1, [""], 5), 0x82),
    "reserved options": (b"\x82\x07\x00\x01\x00\x00\x01a\x40", 0x81),
    "No Local in a share": (b"\x82\x10\x00\x01\x00\x00\x0a$share/g/a\x04", 0x82),
    "AUTH without a method": (b"\xf0\x01\x19", 0x82),
    "a late expiry": (b"\xe0\x07\x00\x05\x11\x00\x00\x00\x09", 0x82),
    "trailing bytes": (b"\xc0\x01\x00", 0x81),
}


@pytest.mark.longer
@with_mqtt
async def test_a_violation_closes_only_its_connection_and_publishes_its_will(cluster):
    watcher = await cluster.connect("watcher")
    await watcher.subscribe("#")
    for name, (data, reason) in VIOLATIONS.items():
        client = await cluster.connect("c", will=p.message("wills", name.encode()))
        before = client.send_publish("before", b"before")
        client.write(data)
        client.send_publish("after", b"after")
        assert await client.closing() == reason, name
        await client.answer(p.PUBACK, before)
        assert await watcher.payloads(2) == [b"before", name.encode()]
    old = await cluster.connect("old", version=4)
    old.write(b"\xf0\x00")
    assert await old.closing() is None
    assert not await watcher.take_within(1)


@with_mqtt
async def test_a_limit_refuses_one_packet_where_the_version_can_say_so(cluster):
    new, old = await cluster.connect("new"), await cluster.connect("old", version=4)
    quiet = await cluster.connect("quiet", request_problem_info=0)
    long = "a" * 1_001
    assert [await one.subscribe(long) for one in (new, old)] == [0x8F, 0x80]
    assert [await one.unsubscribe(long) for one in (new, old)] == [0x8F, 0]
    assert [await one.publish(long, qos=2) for one in (new, quiet)] == [0x90, 0x90]
    assert "1000 bytes" in new.packets[-1].properties["reason_string"]
    assert not quiet.packets[-1].properties
    await new.ping()
    with pytest.raises(MqttFailure):
        await old.publish(long)


@pytest.mark.longer
@with_mqtt(settings={"mqtt_keep_alive_ms_max": 20_000})
async def test_silence_closes_a_connection_after_one_and_a_half_intervals(cluster):
    limited = await cluster.connect("limited")
    assert limited.connack.properties["server_keep_alive"] == 20
    old = await cluster.connect("old", version=4)
    client = await cluster.connect("c", keep_alive_s=10)
    assert "server_keep_alive" not in client.connack.properties
    for _ in range(3):
        await asyncio.sleep(14)
        await client.ping()
    now = asyncio.get_running_loop().time
    began = now()
    assert await client.closing() == 0x8D
    assert 14.9 < now() - began < 15.5
    assert limited.is_closed
    assert not old.is_closed


@with_mqtt
async def test_operators_see_and_close_connections_and_a_stopping_node_says_why(cluster):
    client = await cluster.connect("sensor", keep_alive_s=30, auto_ack=False)
    await client.subscribe("a/+")
    await client.publish("a/b")
    await client.take()
    calls = cluster.nodes[1].services.api.admin
    wanted = {"protocol": "mqtt"}
    request = connections_pb2.ListConnectionsRequest(filter=wanted)
    (info,) = (await calls.list_connections(request, root())).connections
    assert (info.client_name, info.heartbeat_ms, info.held_messages) == ("sensor", 30_000, 1)
    request = connections_pb2.ListConsumersRequest(filter=wanted)
    assert [c.name for c in (await calls.list_consumers(request, root())).consumers] == ["a/+"]
    request = connections_pb2.CloseConnectionRequest(connection_id=info.connection_id)
    await calls.close_connection(request, root())
    assert await client.closing() == 0x98
    other = await cluster.connect("other")
    await cluster.nodes[1].stop()
    assert await other.closing() == 0x8B


def scram_proof(first, challenge, password):
    fields = dict(one.split("=", 1) for one in challenge.decode().split(","))
    salted = hashlib.pbkdf2_hmac("sha256", password, b64decode(fields["s"]), int(fields["i"]))
    key, bare = hmac.digest(salted, b"Client Key", "sha256"), f"c=biws,r={fields['r']}".encode()
    signed = b",".join((first[3:], challenge, bare))
    signature = hmac.digest(hashlib.sha256(key).digest(), signed, "sha256")
    return bare + b",p=" + b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True)))


@pytest.mark.longer
@with_mqtt(auth=AuthMode.REQUIRED)
async def test_passwords_tokens_and_sasl_log_a_client_in(cluster):
    async def scram(cluster, password):
        client, first, method = cluster.socket(), b"n,,n=ada,r=nonce", "SCRAM-SHA-256"
        client.write(p.encode_connect("scram", auth_method=method, auth_data=first))
        proof = scram_proof(first, (await client.answer(p.AUTH)).properties["auth_data"], password)
        properties = {"auth_method": method, "auth_data": proof}
        return await client.call(p.AUTH, p.CONNACK, reason=0x18, properties=properties)

    def renew(client, secret):
        client.send(p.AUTH, reason=0x19, properties={"auth_method": "PLAIN", "auth_data": secret})

    setup = Secured(cluster)
    request = security_pb2.CreateUserRequest(name="ada", password="correct horse")
    await setup.manage.security.create_user(request, root())
    await setup.grant("ada", "produce mqtt-topic:default/#")
    assert [await refusal(cluster, version=version) for version in (4, 5)] == [5, 0x87]
    wrong = {"user": "ada", "password": "wrong"}
    assert [await refusal(cluster, version=one, **wrong) for one in (4, 5)] == [4, 0x86]
    await cluster.connect("root", user=":token", password=ROOT_TOKEN)
    ada = await cluster.connect("ada", user="ada", password="correct horse")
    assert (await scram(cluster, b"correct horse")).properties["auth_data"].startswith(b"v=")
    assert (await scram(cluster, b"wrong")).reason == 0x87
    plain = await cluster.connect("p", auth_method="PLAIN", auth_data=b"\0ada\0correct horse")
    renew(plain, b"\0ada\0correct horse")
    assert (await plain.answer(p.AUTH)).reason == 0
    await plain.ping()
    renew(plain, b"\0:token\0" + ROOT_TOKEN.encode())
    assert await plain.closing() == 0x87
    await setup.manage.security.delete_user(security_pb2.DeleteUserRequest(name="ada"), root())
    assert await ada.closing() == 0x87


@pytest.mark.longer
@pytest.mark.parametrize("expiry_s", [0, 60])
def test_an_ended_connection_is_freed_without_the_garbage_collector(expiry_s):
    def parts():
        kinds = {
            "MqttConnection",
            "Claim",
            "PersistentSession",
            "InFlightWindow",
            "DeliveryQueue",
            "RecordFeed",
            "Login",
        }
        return Counter(name for one in gc.get_objects() if (name := type(one).__name__) in kinds)

    async def scenario(cluster):
        before = parts()
        clients = [await cluster.resume("c", session_expiry=expiry_s) for _ in range(2)]
        await clients[1].subscribe("t", 2)
        await clients[1].publish("t", b"x", 2)
        await clients[1].payloads(1)
        assert parts() - before
        await clients[1].disconnect()
        await asyncio.sleep(LOGIN_S_MAX)
        for client in clients:
            client.socket.protocol = None  # A real transport does this too.
        assert not parts() - before

    gc.collect()
    gc.disable()
    try:
        with_mqtt.run(scenario)
    finally:
        gc.enable()


class Browser:
    """Opens a WebSocket, and collects its events."""

    def __init__(self, server, origin=b"http://localhost"):
        self.events = asyncio.Queue()
        self._websocket = WSConnection(ConnectionType.CLIENT)
        self._socket = ClientTransport(server, ("10.0.0.2", 1), self)
        headers = [(b"origin", origin)]
        self.send(
            events.Request("localhost", "/mqtt", extra_headers=headers, subprotocols=["mqtt"])
        )

    def send(self, event):
        self._socket.write(self._websocket.send(event))

    def data_received(self, data):
        self._websocket.receive_data(data)
        for event in self._websocket.events():
            self.events.put_nowait(event)

    def connection_lost(self, _error):
        self.events.put_nowait(None)


@with_mqtt
async def test_a_websocket_carries_a_stream_of_binary_messages(cluster):
    server = MqttWebSocketServer(cluster.nodes[1].mqtt.node, NO_PORT)
    assert (await Browser(server, b"https://other.example").events.get()).status_code == 403
    browser = Browser(server)
    assert (await browser.events.get()).subprotocol == "mqtt"
    data = p.encode_connect("web", version=4) + b"\xc0\x00"
    for piece in (data[:5], data[5:]):
        browser.send(events.BytesMessage(piece))
    answers = [(await browser.events.get()).data for _ in range(2)]
    assert answers == [b"\x20\x02\x00\x00", b"\xd0\x00"]
    browser.send(events.TextMessage("text"))
    assert (await browser.events.get()).code == 1003
    assert await browser.events.get() is None
    await server.close()


@pytest.fixture
def slow_retaining(monkeypatch):
    """The first retained message takes 10 s, and holds up the later ones."""
    copy = RetainedMessages.copy

    async def slow_copy(*arguments):
        await asyncio.sleep(10)
        return await copy(*arguments)

    monkeypatch.setattr(RetainedMessages, "copy", slow_copy)


@pytest.mark.longer
@pytest.mark.usefixtures("slow_retaining")
@pytest.mark.parametrize("blocked", ["publish", "subscribe", "unread"])
@with_mqtt
async def test_a_ping_is_answered_while_earlier_packets_wait(cluster, *, blocked):
    watcher, client = await cluster.connect("w"), await cluster.connect("c", keep_alive_s=2)
    await watcher.subscribe("a")
    payloads = [b"\xc0\x00" * (100_000 if blocked == "unread" else size) for size in (1, 99)]
    client.send_publish("a", b"first", retain=True)
    if blocked == "subscribe":
        client.send(p.SUBSCRIBE, 77, topic="b", payload=b"\x01")
    packet_ids = [client.send_publish("a", one) for one in payloads]
    for _ in range(4):
        async with asyncio.timeout(1.5):
            await client.ping()
        await asyncio.sleep(1)
    assert {one.kind for one in client.packets} == {p.CONNACK, p.PINGRESP}
    pings = 4
    while not any(one.packet_id == packet_ids[-1] for one in client.packets):
        await client.ping()
        await asyncio.sleep(1)
        pings += 1
    assert await watcher.payloads(3) == [b"first", *payloads]
    answers = sum(one.kind == p.PINGRESP for one in client.packets)
    assert blocked == "unread" or answers == pings


@pytest.mark.usefixtures("slow_retaining")
@with_mqtt
async def test_a_ping_overtakes_waiting_packets_in_a_websocket_but_its_end_does_not(cluster):
    server = MqttWebSocketServer(cluster.nodes[1].mqtt.node, NO_PORT)
    watcher, browser = await cluster.connect("watcher"), Browser(server)
    await watcher.subscribe("a")
    await browser.events.get()
    browser.send(events.BytesMessage(p.encode_connect("web", version=4)))
    await browser.events.get()
    for payload in (b"1", b"2", b"3"):
        browser.send(events.BytesMessage(p.encode(p.message("a", payload, 0, True), 4)))
    browser.send(events.BytesMessage(b"\xc0\x00"))
    browser.send(events.CloseConnection(1000))
    async with asyncio.timeout(1):
        assert (await browser.events.get()).data == b"\xd0\x00"
    assert await watcher.payloads(3) == [b"1", b"2", b"3"]
    assert (await browser.events.get()).code == 1000
    await server.close()


@pytest.mark.exhaustive
@with_mqtt(nodes=3)
async def test_a_client_without_an_id_stays_connected_until_its_node_is_cut_off(cluster):
    subscriber = await cluster.connect("", 1, version=4)
    await subscriber.subscribe("t", 1)
    await asyncio.sleep(40)
    await (await cluster.connect("", 2, version=4)).publish("t", b"reading")
    assert await subscriber.payloads(1) == [b"reading"]
    cluster.network.isolate(1, cluster.nodes)
    await asyncio.sleep(6.5)
    assert subscriber.is_closed


@with_mqtt
async def test_a_client_that_was_told_its_id_can_take_over_with_it(cluster):
    first = await cluster.connect("")
    await cluster.connect(first.connack.properties["assigned_client_id"])
    assert await first.closing() == 0x8E
