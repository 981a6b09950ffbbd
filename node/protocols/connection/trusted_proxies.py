"""Finds the client of a request in the header that trusted HTTP proxies append to."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from ipaddress import ip_address

from node.api.auth.credentials import Origin
from node.base.config import NodeConfig
from node.protocols.connection.networks import Networks, unmapped

HOPS_MAX = 16
# Matches `[IPv6]` or `IPv4`, each with an optional port, or a bare IPv6 address.
_NODE = re.compile(r"\[([0-9a-fA-F:.]+)\](?::[\w.-]+)?|([0-9.]+)(?::[\w.-]+)?|([0-9a-fA-F:.]+)")
_FOR = re.compile(r'(?:^|;)\s*for=("?)([^";\s]*)\1\s*(?:;|$)', re.IGNORECASE)


class TrustedProxies:
    """Reads either X-Forwarded-For or Forwarded, since a proxy lets clients forge the other."""

    def __init__(self, networks: Iterable[str] = (), header: str = "x-forwarded-for") -> None:
        self.header = header
        self._networks = Networks(networks)

    @classmethod
    def of(cls, config: NodeConfig) -> TrustedProxies:
        return cls(config.trusted_proxies, config.trusted_proxy_header)

    def __bool__(self) -> bool:
        return bool(self._networks)

    def forwarded(self, origin: Origin, values: Iterable[str]) -> Origin:
        """Returns `origin` with the nearest address that is not that of a trusted proxy.

        `values` are those of the header, in order. They are read from the end, and without regard
        to quotes, because whatever precedes the entry of the first proxy is up to the client.
        """
        host = origin.host
        for entry in reversed(",".join(values).rsplit(",", HOPS_MAX)[-HOPS_MAX:]):
            if host not in self._networks:
                break
            previous_hop = self._host_in(entry)
            if not previous_hop:
                break
            host = previous_hop
        return replace(origin, host=host)

    def _host_in(self, entry: str) -> str:
        if self.header == "forwarded":
            parameter = _FOR.search(entry)
            entry = parameter[2] if parameter else ""
        node = _NODE.fullmatch(entry.strip())
        try:
            return str(unmapped(ip_address(node[1] or node[2] or node[3]))) if node else ""
        except ValueError:
            return ""
