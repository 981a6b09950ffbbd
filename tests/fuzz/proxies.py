"""Fuzzes the parsers of the addresses that proxies send."""

from __future__ import annotations

from ipaddress import ip_address

from node.api.auth.credentials import Origin
from node.protocols.connection.proxy_header import (
    HEADER_BYTES_MAX,
    BadProxyHeader,
    parse_proxy_header,
)
from node.protocols.connection.trusted_proxies import TrustedProxies
from tests.fuzz.target import FuzzTarget

_FORWARDED = TrustedProxies(["10.0.0.0/8"], "forwarded")


def check_proxy(data: bytes) -> bool:
    """The input is the start of a connection, and also a client's own Forwarded header."""
    text = data.decode(errors="surrogateescape")
    ip_address(_FORWARDED.forwarded(Origin("10.0.0.1"), [text]).host)
    assert _FORWARDED.forwarded(Origin("10.0.0.1"), [text, "for=192.0.2.1"]).host == "192.0.2.1"
    try:
        header = parse_proxy_header(data)
    except BadProxyHeader:
        return False
    if header is None:
        assert len(data) < HEADER_BYTES_MAX
        return False
    assert parse_proxy_header(data[: header.size]) == header
    assert parse_proxy_header(data[: header.size - 1]) is None
    if header.client is not None:
        assert str(ip_address(header.client[0])) == header.client[0]
    return True


def _seeds() -> list[bytes]:
    return [
        b"PROXY TCP4 192.0.2.1 10.0.0.1 4000 5672\r\nAMQP",
        b"PROXY TCP6 2001:db8::1 ::1 4000 5672\r\n",
        b"\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x0c" + bytes(range(12)),
    ]


PROXY = FuzzTarget(check_proxy, _seeds, words=[b"UNKNOWN", b"for=", b'"', b",", b";", b"[::1]"])
