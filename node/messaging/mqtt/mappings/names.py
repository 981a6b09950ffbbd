"""Names the subscription through which a mapping reads its topic."""

from __future__ import annotations

SUBSCRIPTION = "mqtt-mapping"
