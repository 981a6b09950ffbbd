"""Matches the addresses of clients against the networks in a setting."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network


class Networks:
    """Contains the hosts of some IP networks, and is false if there are none."""

    def __init__(self, networks: Iterable[str]) -> None:
        self._networks = tuple(map(ip_network, networks))

    def __bool__(self) -> bool:
        return bool(self._networks)

    def __contains__(self, host: str) -> bool:
        try:
            address = unmapped(ip_address(host))
        except ValueError:
            return False
        return any(address in network for network in self._networks)


def unmapped(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Returns the IPv4 address that a dual-stack socket reports as `::ffff:a.b.c.d`."""
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
