"""Defines the pattern of short MQTT connections."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from urllib.parse import urlsplit

from paho.mqtt import publish

from bench.compare.driver import NamedDriver
from bench.compare.mqtt_driver import MqttDriver
from bench.compare.patterns.sizes import SIZES, UNIT, Size, threaded_rate
from bench.compare.workloads import ComparedWorkload

# paho logs an error whenever `publish.single` has disconnected.
logging.getLogger("paho").addHandler(logging.NullHandler())


@dataclass
class _ShortConnections:
    """Calls `publish.single`, whose clients have a clean session and no id. Nobody subscribes."""

    name: str
    title: str
    size: Size
    unit: str = UNIT

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, MqttDriver)
        endpoints = islice(cycle(driver.endpoints), self.size.clients)
        operations = [partial(self._publish, endpoint) for endpoint in endpoints]
        return await threaded_rate(operations, seconds, driver.cpu)

    def _publish(self, endpoint: str) -> None:
        address = urlsplit(f"//{endpoint}")
        assert address.hostname
        assert address.port
        body = bytes(self.size.body_bytes)
        publish.single("readings", body, qos=1, hostname=address.hostname, port=address.port)


def mqtt_patterns() -> list[ComparedWorkload]:
    title = "MQTT connection for one message"
    return [
        _ShortConnections(f"connection{size.suffix}", f"{title}; {size.label}", size)
        for size in SIZES
    ]
