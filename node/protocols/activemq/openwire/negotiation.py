"""Answers a client's WireFormatInfo.

An encoding option applies only if both sides offer it. The node offers none, so the encoding of
the first frame stays in force: loose, with sizes, and without a cache or stack traces.
"""

from __future__ import annotations

from dataclasses import dataclass

from node.base.filters.java_values import JavaInt, PropertyValue
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.errors import MalformedFrame
from node.protocols.activemq.openwire.primitive_maps import read_map, write_map

VERSION_MIN = 10
VERSION_MAX = 12
# The client refuses to send or to receive a larger frame. This is the value in ActiveMQ's own
# configuration. The node skips a message that is below it but too large to store.
ANNOUNCED_FRAME_BYTES_MAX = 100 << 20
INACTIVITY_MS_MIN = 200
INACTIVITY_MS_MAX = 30_000
_JAKARTA_SINCE = 6


@dataclass(frozen=True, slots=True)
class WireFormat:
    """Holds what both sides have agreed on. An `inactivity_ms` of 0 turns keep-alives off."""

    version: int = VERSION_MAX
    inactivity_ms: int = 0
    jms_package: str = "javax.jms"
    library: str = ""

    def offer(self, node_version: str) -> c.WireFormatInfo:
        options: dict[str, PropertyValue] = {
            "TightEncodingEnabled": False,
            "CacheEnabled": False,
            "CacheSize": JavaInt(0),
            "StackTraceEnabled": False,
            "SizePrefixDisabled": False,
            "TcpNoDelayEnabled": True,
            "MaxInactivityDuration": self.inactivity_ms,
            # The client sends no keep-alive before this delay. The name is misspelt on the wire.
            "MaxInactivityDurationInitalDelay": self.inactivity_ms // 3,
            "MaxFrameSize": ANNOUNCED_FRAME_BYTES_MAX,
            "MaxFrameSizeEnabled": True,
            "ProviderName": "quorumq",
            "ProviderVersion": node_version,
        }
        return c.WireFormatInfo(version=self.version, options=write_map(options))


def negotiate(offer: c.Structure) -> WireFormat:
    """Raises MalformedFrame."""
    if not isinstance(offer, c.WireFormatInfo) or offer.magic != c.MAGIC:
        raise MalformedFrame("the first frame is not a WireFormatInfo")
    if offer.version < VERSION_MIN:
        raise MalformedFrame(f"OpenWire {offer.version} is older than version {VERSION_MIN}")
    options = read_map(offer.options) if offer.options else {}
    inactivity = options.get("MaxInactivityDuration")
    inactivity_ms = 0
    if isinstance(inactivity, int) and inactivity > 0:
        inactivity_ms = min(max(int(inactivity), INACTIVITY_MS_MIN), INACTIVITY_MS_MAX)
    name, release = (str(options.get(key) or "") for key in ("ProviderName", "ProviderVersion"))
    major = release.partition(".")[0][:3]
    is_jakarta = major.isdecimal() and int(major) >= _JAKARTA_SINCE
    return WireFormat(
        min(offer.version, VERSION_MAX),
        inactivity_ms,
        "jakarta.jms" if is_jakarta else "javax.jms",
        f"{name} {release}".strip(),
    )
