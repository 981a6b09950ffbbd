"""Checks the handshake, the origin check and the messages of STOMP over WebSocket."""

import asyncio

import pytest
from wsproto import events

from node.protocols.activemq.stomp.connection import UNREAD_BYTES_MAX
from node.protocols.websocket.stream import REQUEST_BYTES_MAX
from tests.simulation.stomp.client import encode
from tests.simulation.stomp.harness import with_stomp


def test_only_programs_and_listed_pages_may_connect():
    own = "127.0.0.1:61614"
    cases = {
        (None, "any.example.net"): 101,
        (f"http://{own}", own): 101,
        ("https://app.example.com", own): 101,
        ("https://a.b.example.org", own): 101,
        ("http://127.0.0.1:8080", own): 403,
        ("null", own): 403,
        ("http://app.example.com", own): 403,
        ("https://app.example.com.example.net", own): 403,
        ("https://notexample.org", own): 403,
        ("http://rebound.example.net:61614", "rebound.example.net:61614"): 403,
    }

    async def scenario(cluster):
        for (origin, host), status in cases.items():
            response = await cluster.socket(websocket=True).upgrade(origin=origin, host=host)
            assert getattr(response, "status_code", 101) == status, origin

    origins = ("https://App.example.com", "https://*.example.org")
    with_stomp.run(scenario, settings={"stomp_websocket_origins": origins})


@with_stomp
async def test_the_handshake_chooses_a_subprotocol_and_refuses_other_requests(cluster):
    for offered, chosen in ((["v10.stomp", "v11.stomp"], "v11.stomp"), ([], None)):
        response = await cluster.socket(websocket=True).upgrade(subprotocols=offered)
        assert response.subprotocol == chosen
    response = await cluster.socket(websocket=True).upgrade(subprotocols=["mqtt"])
    assert response.status_code == 400
    for request, status in (
        (encode("CONNECT"), b"400"),
        (b"GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"400"),
        (b"GET /" + b"x" * REQUEST_BYTES_MAX, b"431"),
    ):
        client = cluster.socket(websocket=True)
        client.write_raw(request)
        await client.closing()
        assert client.raw.split()[1] == status


@with_stomp
async def test_frames_may_span_messages_and_a_binary_body_arrives_as_a_binary_message(cluster):
    client = await cluster.connect(websocket=True)
    await client.subscribe("/queue/a")
    data = encode("SEND", "é".encode(), destination="a") + encode(
        "SEND", b"\xff\0", destination="a", content_length=2
    )
    for at in range(0, len(data), 5):
        client.write(data[at : at + 5])
    assert await client.bodies(2) == ["é".encode(), b"\xff\0"]
    kinds = [type(event) for event in client.websocket_events[-2:]]
    assert kinds == [events.TextMessage, events.BytesMessage]
    client.write_raw(client.websocket.send(events.Ping(b"there?")))
    receipt = client.request("SEND", b"last", destination="/queue/b")
    client.write_raw(client.websocket.send(events.CloseConnection(1000)))
    await client.closing()
    await client.answer(receipt)
    pong, _, close = client.websocket_events[-3:]
    assert (pong.payload, close.code) == (b"there?", 1000)


@pytest.mark.longer
@with_stomp
async def test_a_violation_closes_the_connection_and_unread_pongs_are_bounded(cluster):
    client = await cluster.connect(websocket=True)
    client.write_raw(b"\x81\x01x")  # A client must mask its payload.
    await client.closing()
    assert client.websocket_events[-1].code == 1002
    client = await cluster.connect(websocket=True)
    client.stop_reading()
    client.write_raw(client.websocket.send(events.Ping(bytes(125))) * 20_000)
    await asyncio.sleep(1)
    assert client.socket.is_paused
    assert len(client.socket.unread) < UNREAD_BYTES_MAX + 200_000
