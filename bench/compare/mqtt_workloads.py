"""Defines the workloads of `bench compare mqtt-protocol`."""

from __future__ import annotations

import asyncio
import os
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from uuid import uuid4

from bench.compare.driver import NamedDriver
from bench.compare.mqtt_driver import MqttDriver
from bench.compare.workloads import ComparedWorkload
from bench.mqtt_client import MqttClient

PUBLISHERS = 64
_BODY = os.urandom(100)
# Publishers wait for the subscriber at this backlog, because a full session drops messages.
_UNDELIVERED_MAX = 5_000


@dataclass
class FanIn:
    """Publishers on all nodes send to topics of their own, which one persistent session matches.
    The time ends when every message is both confirmed and delivered."""

    name: str
    title: str
    in_flight: int  # for each publisher
    unit: str = "messages/s"

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, MqttDriver)
        run, endpoints = uuid4().hex[:16], driver.endpoints
        async with AsyncExitStack() as stack:
            subscriber = await MqttClient.connect(endpoints[0], run, is_persistent=True)
            stack.push_async_callback(subscriber.disconnect)
            await subscriber.subscribe(f"{run}/+/reading")
            publishers = {}
            for number in range(PUBLISHERS):
                client = await MqttClient.connect(
                    endpoints[number % len(endpoints)], f"{run}{number}"
                )
                stack.push_async_callback(client.disconnect)
                publishers[client] = f"{run}/{number}/reading"
            driver.cpu.start()
            rate = await _Traffic(publishers, subscriber, seconds).rate(self.in_flight)
            driver.cpu.stop(subscriber.received)
        await (await MqttClient.connect(endpoints[0], run)).disconnect()  # This ends the session.
        return rate


class _Traffic:
    def __init__(
        self, publishers: dict[MqttClient, str], subscriber: MqttClient, seconds: float
    ) -> None:
        self._topics = publishers
        self._subscriber = subscriber
        self._until = perf_counter() + seconds
        self._sent = self._confirmed = 0
        self._paused: list[tuple[MqttClient, int]] = []
        self._finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def rate(self, in_flight: int) -> float:
        began, clients = perf_counter(), [self._subscriber, *self._topics]
        self._subscriber.on_received = self._received
        for client in self._topics:
            client.on_confirmed = partial(self._confirm, client)
            self._send(client, in_flight)
        ends = [self._finished, *(client.closed for client in clients)]
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        for client in clients:
            if client.closed.done():
                raise client.failure
        return self._sent / (perf_counter() - began)

    def _confirm(self, client: MqttClient, count: int) -> None:
        self._confirmed += count
        self._send(client, count)
        self._check()

    def _received(self, _count: int) -> None:
        paused, self._paused = self._paused, []
        for client, count in paused:
            self._send(client, count)
        self._check()

    def _send(self, client: MqttClient, count: int) -> None:
        if self._sent - self._subscriber.received >= _UNDELIVERED_MAX:
            self._paused.append((client, count))
        elif perf_counter() < self._until:
            self._sent += count
            client.send(self._topics[client], _BODY, count)

    def _check(self) -> None:
        is_complete = min(self._confirmed, self._subscriber.received) >= self._sent
        if is_complete and not self._finished.done():
            self._finished.set_result(None)


def mqtt_workloads() -> list[ComparedWorkload]:
    title = f"QoS 1 from {PUBLISHERS} publishers to a session"
    return [
        FanIn("64-publishers", title, 1),
        FanIn("64-pipelines", f"{title}, 20 in flight each", 20),
    ]
