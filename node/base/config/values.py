"""Parses the value of one setting, as written in a flag, a variable or the file."""

from __future__ import annotations

import ipaddress
import math
import re
from collections.abc import Callable, Mapping
from fractions import Fraction
from pathlib import Path

from cluster.addresses import split_host_port
from node.base.units import shown_size

_QUANTITY = re.compile(r"([0-9]{1,30}(?:\.[0-9]{1,30})?|\.[0-9]{1,30})\s*([A-Za-z]+)\s*")
_DURATION = re.compile(f"(?:{_QUANTITY.pattern})+")
_UNIT_BYTES = {"b": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("kmgt", start=1)
    for suffix, base in (("b", 1000), ("ib", 1024), ("i", 1024))
}
# Time units are case-sensitive because "1M" often means a month.
_UNIT_MS = {
    name: length_ms
    for names, length_ms in (
        ("ms", 1),
        ("s sec second seconds", 1_000),
        ("m min minute minutes", 60_000),
        ("h hour hours", 3_600_000),
        ("d day days", 86_400_000),
        ("w week weeks", 604_800_000),
    )
    for name in names.split()
}
_INTEGER = re.compile(r"-?[0-9]{1,100}")
_NUMBER_MAX = (1 << 53) - 1
_HOST = re.compile(r"(\[[0-9A-Fa-f:.%a-z]+\]|[A-Za-z0-9._*-]*)")
_LISTENER_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")
_HOST_PATTERN = re.compile(r"\*|(\*\.)?[a-z0-9_][a-z0-9_.-]*")
_ORIGIN_PATTERN = re.compile(
    r"\*|[a-z][a-z0-9+.-]*://((\*\.)?[a-z0-9_][a-z0-9_.-]*|\[[0-9a-f:.]+\])(:[0-9]{1,5})?"
)


class ValueRefused(Exception):
    """Reports what is wrong with a value. The caller adds the name of the setting."""


def parse_text(value: object) -> str:
    if not isinstance(value, str):
        raise ValueRefused(f"{value!r} is not text")
    if any(not c.isprintable() for c in value):
        raise ValueRefused(f"{value!r} has unprintable characters")
    return value


def parse_path(value: object) -> Path:
    if isinstance(value, Path):
        return value
    text = parse_text(value)
    if not text:
        raise ValueRefused("is empty")
    try:
        return Path(text).expanduser()
    except RuntimeError as error:
        raise ValueRefused(f"{text!r} begins with a home folder that is not known") from error


def parse_number(least: int) -> Callable[[object], int]:
    def parse(value: object) -> int:
        return _bounded(_integer(value), least)

    return parse


def parse_bytes(least: int) -> Callable[[object], int]:
    """Returns a parser for a size: a number of bytes, or a number with a unit.

    kB, MB, GB and TB are powers of 1000; KiB, MiB, GiB and TiB are powers of 1024. Units are
    case-insensitive. A fraction of a byte is rounded up, because 0 often means "unlimited".
    """

    def parse(value: object) -> int:
        if not isinstance(value, str) or _INTEGER.fullmatch(value.strip()):
            return _bounded(_integer(value), least)
        match = _QUANTITY.fullmatch(value.strip())
        if match is None or match[2].lower() not in _UNIT_BYTES:
            raise ValueRefused(f"{value!r} is not a size such as 65536, 64KiB or 1GB")
        return _bounded(math.ceil(Fraction(match[1]) * _UNIT_BYTES[match[2].lower()]), least)

    return parse


def parse_duration_ms(least: int) -> Callable[[object], int]:
    """Returns a parser for a duration: a number of milliseconds, or text such as 7d or 1h30m."""

    def parse(value: object) -> int:
        if not isinstance(value, str) or _INTEGER.fullmatch(value.strip()):
            return _bounded(_integer(value), least)
        parts = _QUANTITY.findall(value)
        if any(unit == "M" for _, unit in parts):
            raise ValueRefused(f"{value!r} is ambiguous: write min for minutes, or months in days")
        if not _DURATION.fullmatch(value.strip()) or any(unit not in _UNIT_MS for _, unit in parts):
            raise ValueRefused(f"{value!r} is not a duration such as 500ms, 30s, 5m, 1h30m or 7d")
        total_ms = sum(Fraction(number) * _UNIT_MS[unit] for number, unit in parts)
        if total_ms.denominator != 1:
            raise ValueRefused(f"{value!r} is not a whole number of milliseconds")
        return _bounded(int(total_ms), least)

    return parse


def _integer(value: object) -> int:
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and _INTEGER.fullmatch(value.strip()):
        return int(value)
    raise ValueRefused(f"{value!r} is not a whole number")


def _bounded(number: int, least: int) -> int:
    if number < least:
        raise ValueRefused(f"{number} is below {least}")
    if number > _NUMBER_MAX:
        raise ValueRefused(f"{number} is above {_NUMBER_MAX}")
    return number


def parse_endpoint(value: object) -> str:
    """Parses `host:port` or `[v6]:port`. An empty value is allowed."""
    text = parse_text(value).strip()
    if not text:
        return ""
    host, port = split_host_port(text)
    if ":" not in text or not _HOST.fullmatch(host):
        raise ValueRefused(f"{text!r} is not host:port")
    if not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65_535:
        raise ValueRefused(f"{text!r} has no port between 1 and 65535")
    return f"{host}:{int(port)}"


def parse_host_patterns(value: object) -> tuple[str, ...]:
    """Parses host names that are separated by commas, or an array of them."""
    patterns = tuple(name.lower() for name in parse_names(value))
    for pattern in patterns:
        if not _HOST_PATTERN.fullmatch(pattern):
            raise ValueRefused(
                f"{pattern!r} is not a name such as mq.example.com or *.example.com;"
                " leave out the scheme and the port"
            )
    return patterns


def parse_origin_patterns(value: object) -> tuple[str, ...]:
    """Parses web origins, and returns them as browsers send them: without a default port."""
    patterns = tuple(name.lower().removesuffix("/") for name in parse_names(value))
    for pattern in patterns:
        if not _ORIGIN_PATTERN.fullmatch(pattern):
            raise ValueRefused(
                f"{pattern!r} is not an origin such as https://app.example.com,"
                " https://*.example.com or http://localhost:3000"
            )
    return tuple(re.sub(r"^(http://.*):80$|^(https://.*):443$", r"\1\2", one) for one in patterns)


def parse_names(value: object) -> tuple[str, ...]:
    """Parses names that are separated by commas, or an array of them."""
    items = value if isinstance(value, list | tuple) else parse_text(value).split(",")
    return tuple(name for item in items if (name := parse_text(item).strip()))


def parse_networks(value: object) -> tuple[str, ...]:
    """Parses IP addresses and CIDR networks that are separated by commas, or an array of them."""
    try:
        return tuple(str(ipaddress.ip_network(name)) for name in parse_names(value))
    except ValueError as error:
        raise ValueRefused(f"{error}; write networks as 10.0.0.0/8 or fd00::/8") from None


def parse_peers(value: object) -> dict[int, str]:
    """Parses `1=host:port,2=host:port` or a mapping, and sorts the result by node id."""
    peers: dict[int, str] = {}
    for key, endpoint in _pairs(value, "1=host:port,2=host:port"):
        node_id = _bounded(_integer(key), 1)
        if node_id in peers:
            raise ValueRefused(f"node {node_id} is there twice")
        peers[node_id] = parse_endpoint(endpoint)
        if not peers[node_id]:
            raise ValueRefused(f"node {node_id} has no endpoint")
    if not peers:
        raise ValueRefused("is empty")
    return dict(sorted(peers.items()))


def parse_named_endpoints(value: object) -> dict[str, str]:
    """Parses `name=host:port,other=host:port` or a mapping. Names are case-insensitive."""
    endpoints: dict[str, str] = {}
    for key, endpoint in _pairs(value, "name=host:port"):
        name = parse_text(key).lower()
        if name in endpoints:
            raise ValueRefused(f"{name} is there twice")
        endpoints[name] = parse_endpoint(endpoint)
        if not endpoints[name]:
            raise ValueRefused(f"{key!r} is not of the form name=host:port")
        if not _LISTENER_NAME.fullmatch(name):
            raise ValueRefused(f"{key!r} is not a letter and up to 31 letters, digits, - or _")
    return endpoints


def _pairs(value: object, form: str) -> list[tuple[object, object]]:
    if isinstance(value, Mapping):
        return list(value.items())
    if not isinstance(value, str):
        raise ValueRefused(f"{value!r} is not of the form {form}")
    parts = (part.strip().partition("=") for part in value.split(",") if part.strip())
    return [(key.strip(), endpoint) for key, _, endpoint in parts]


def show(value: object, name: str) -> str:
    """Formats a default for people, with a unit if it is a size."""
    if isinstance(value, int) and value and "bytes" in name:
        return shown_size(value)
    return str(value)
