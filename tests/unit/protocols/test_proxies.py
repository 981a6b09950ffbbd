"""Checks which address a listener reports behind the PROXY protocol and behind HTTP proxies."""

import asyncio
import contextlib
import socket
import struct
from ipaddress import ip_address

import pytest

from node.api.auth.credentials import Origin
from node.base import config
from node.local_node import free_ports
from node.protocols.connection import proxy_stream
from node.protocols.connection.listener import Listener, Port
from node.protocols.connection.proxy_header import BadProxyHeader, parse_proxy_header
from node.protocols.connection.proxy_stream import ProxyPolicy
from node.protocols.connection.trusted_proxies import TrustedProxies

V1 = b"PROXY TCP4 192.0.2.1 10.0.0.1 4000 5672\r\n"


def v2(host, *, command=0x21, extensions=b""):
    packed = ip_address(host).packed
    body = packed + bytes(len(packed)) + (4000).to_bytes(2) + bytes(2) + extensions
    family = 0x11 if len(packed) == 4 else 0x21
    return b"\r\n\r\n\x00\r\nQUIT\n" + bytes((command, family)) + len(body).to_bytes(2) + body


@pytest.mark.parametrize(
    ("header", "host"),
    [
        (V1, "192.0.2.1"),
        (b"PROXY TCP6 2001:DB8:0::1 ::1 4000 5672\r\n", "2001:db8::1"),
        (b"PROXY UNKNOWN\r\n", None),
        (v2("192.0.2.1", extensions=b"\x04\x00\x02ab"), "192.0.2.1"),
        (v2("2001:db8::1"), "2001:db8::1"),
        (v2("::ffff:192.0.2.1"), "192.0.2.1"),
        (v2("192.0.2.1", command=0x20), None),
    ],
)
def test_a_header_is_read_once_it_is_complete(header, host):
    assert {parse_proxy_header(header[:size]) for size in range(len(header))} == {None}
    assert parse_proxy_header(header + b"AMQP\r\n") == (len(header), host and (host, 4000))


@pytest.mark.parametrize(
    "data",
    [
        b"POST",
        b"PROXY " + b"1" * 101,
        V1.replace(b"TCP4", b"TCP6"),
        V1.replace(b"4000", b"70000"),
        v2("192.0.2.1", command=0x31),
        v2("192.0.2.1", extensions=bytes(5_000))[:16],
        v2("192.0.2.1")[:14] + b"\x00\x01x",
    ],
)
def test_a_malformed_header_is_refused(data):
    with pytest.raises(BadProxyHeader):
        parse_proxy_header(data)


class Reporter(asyncio.Protocol):
    """Answers the first bytes with the address that it saw when the connection was made."""

    def connection_made(self, transport):
        self.transport, self.host = transport, transport.get_extra_info("peername")[0]

    def data_received(self, data):
        self.transport.write(f"{self.host} ".encode() + data)
        self.transport.close()


@pytest.mark.parametrize(
    ("network", "is_optional", "sent", "answer"),
    [
        ("127.0.0.0/8", False, V1 + b"hello", b"192.0.2.1 hello"),
        ("127.0.0.0/8", False, b"hello", b""),
        ("127.0.0.0/8", False, b"", b""),
        ("127.0.0.0/8", True, b"POST", b"127.0.0.1 POST"),
        ("127.0.0.0/8", True, b"PROXY nonsense\r\n", b""),
        ("10.0.0.0/8", True, V1, b"127.0.0.1 " + V1),
    ],
)
async def test_only_configured_networks_can_name_a_client(
    monkeypatch, network, is_optional, sent, answer
):
    if not sent:
        monkeypatch.setattr(proxy_stream, "HEADER_TIMEOUT_S", 0.01)
    (port,), policy = free_ports(1), ProxyPolicy("test", [network], is_optional=is_optional)
    listener = Listener(Reporter, Port(1, None, policy), idle_s=600)
    await listener.start(f"127.0.0.1:{port}")
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(sent)
    received = b""
    with contextlib.suppress(ConnectionResetError):
        received = await reader.read()
    writer.close()
    await listener.close()
    assert received == answer


async def test_a_health_check_that_resets_its_connection_reaches_no_protocol():
    made = []
    (port,), policy = free_ports(1), ProxyPolicy("test", ["127.0.0.1"], is_optional=False)
    listener = Listener(lambda: made.append(0) or Reporter(), Port(2, None, policy), idle_s=600)
    await listener.start(f"127.0.0.1:{port}")
    with socket.socket() as check:
        check.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        check.connect(("127.0.0.1", port))
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(V1 + b"hello")
    assert await reader.read() == b"192.0.2.1 hello"
    writer.close()
    await listener.close()
    assert len(made) == 1


@pytest.mark.parametrize(
    ("header", "peer", "values", "host"),
    [
        ("x-forwarded-for", "10.0.0.1", ["198.51.100.9, 192.0.2.1", "10.0.0.2"], "192.0.2.1"),
        ("x-forwarded-for", "::ffff:10.0.0.1", ["192.0.2.1:4000"], "192.0.2.1"),
        ("x-forwarded-for", "10.0.0.1", ["2001:db8::1"], "2001:db8::1"),
        ("x-forwarded-for", "10.0.0.1", ["192.0.2.1, <b>, 10.0.0.2"], "10.0.0.2"),
        ("x-forwarded-for", "10.0.0.1", [], "10.0.0.1"),
        ("x-forwarded-for", "192.0.2.7", ["192.0.2.1"], "192.0.2.7"),
        ("forwarded", "10.0.0.1", ['proto=https;For="[2001:db8::1]:4000";by=_a'], "2001:db8::1"),
        ("forwarded", "10.0.0.1", ['for=198.51.100.9;x=", for=192.0.2.1'], "192.0.2.1"),
        ("forwarded", "10.0.0.1", ["for=192.0.2.1, for=unknown"], "10.0.0.1"),
    ],
)
def test_the_client_is_the_nearest_address_that_is_no_trusted_proxy(header, peer, values, host):
    proxies = TrustedProxies(["10.0.0.0/8"], header)
    assert proxies.forwarded(Origin(peer, "id"), values) == Origin(host, "id")


@pytest.mark.parametrize(
    "setting",
    [
        {"trusted_proxies": "10.0.0.1/8"},
        {"proxy_protocol_networks": "balancer.example"},
        {"proxy_protocol_listeners": "peer"},
        {"trusted_proxy_header": "x-real-ip"},
    ],
)
def test_bad_settings_are_named(tmp_path, setting):
    with pytest.raises(config.ConfigError, match=f"^{next(iter(setting))}: "):
        config.load({"node_id": 1, "data_dir": tmp_path, **setting}, {})
