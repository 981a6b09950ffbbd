"""Parses the header of HAProxy's PROXY protocol, versions 1 and 2."""

from __future__ import annotations

import re
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from node.protocols.connection.networks import unmapped

HEADER_BYTES_MAX = 4_096
_V1_SIGNATURE = b"PROXY "
_V2_SIGNATURE = b"\r\n\r\n\x00\r\nQUIT\n"
_V1_BYTES_MAX = 107
_V1_ADDRESSES = re.compile(
    rb"PROXY TCP(?P<family>[46]) (?P<host>[\w.:]+) [\w.:]+ (?P<port>[0-9]{1,5}) [0-9]{1,5}"
)
_V2_FIXED_BYTES = 16
_V2_LOCAL = 0x20
_V2_PROXY = 0x21
_V2_ADDRESS_BYTES = {0x11: 4, 0x21: 16}  # TCP over IPv4 and over IPv6


class BadProxyHeader(ValueError):
    """The first bytes of a connection are not a valid header."""


class NoProxyHeader(BadProxyHeader):
    """The first bytes of a connection are those of another protocol."""


class ProxyHeader(NamedTuple):
    size: int
    # This is None for the proxy's own connections, such as health checks.
    client: tuple[str, int] | None


def parse_proxy_header(data: bytes) -> ProxyHeader | None:
    """Returns None if `data` is only the beginning of a header. Raises BadProxyHeader."""
    if data.startswith(_V1_SIGNATURE):
        return _version_1(data)
    if data.startswith(_V2_SIGNATURE):
        return _version_2(data)
    if _V1_SIGNATURE.startswith(data) or _V2_SIGNATURE.startswith(data):
        return None
    raise NoProxyHeader("it sent no PROXY header")


def _version_1(data: bytes) -> ProxyHeader | None:
    line, is_complete, _ = data[:_V1_BYTES_MAX].partition(b"\r\n")
    if not is_complete:
        if len(data) < _V1_BYTES_MAX:
            return None
        raise BadProxyHeader(f"its PROXY header has more than {_V1_BYTES_MAX} bytes")
    if line.split(b" ")[1] == b"UNKNOWN":
        return ProxyHeader(len(line) + 2, None)
    match = _V1_ADDRESSES.fullmatch(line)
    if match is None or int(match["port"]) > 65_535:
        raise BadProxyHeader("its PROXY header is malformed")
    address_type = IPv4Address if match["family"] == b"4" else IPv6Address
    try:
        host = address_type(match["host"].decode())
    except ValueError:
        raise BadProxyHeader("its PROXY header has an invalid address") from None
    return ProxyHeader(len(line) + 2, (str(unmapped(host)), int(match["port"])))


def _version_2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_FIXED_BYTES:
        return None
    command = data[12]
    family = data[13]
    size = _V2_FIXED_BYTES + int.from_bytes(data[14:16])
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise BadProxyHeader("its PROXY header has an unknown version or command")
    if size > HEADER_BYTES_MAX:
        raise BadProxyHeader(f"its PROXY header has more than {HEADER_BYTES_MAX} bytes")
    if len(data) < size:
        return None
    width = _V2_ADDRESS_BYTES.get(family)
    body = data[_V2_FIXED_BYTES:size]
    if command == _V2_LOCAL or width is None:
        return ProxyHeader(size, None)
    # The body has the source and destination addresses, and then their ports of two bytes each.
    if len(body) < 2 * width + 4:
        raise BadProxyHeader("its PROXY header is too short for its addresses")
    host = (IPv4Address if width == 4 else IPv6Address)(body[:width])
    port = int.from_bytes(body[2 * width : 2 * width + 2])
    return ProxyHeader(size, (str(unmapped(host)), port))
