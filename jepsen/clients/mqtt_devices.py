"""Plays MQTT devices that keep their session state while they move between nodes.

The fault tests run them against real nodes, and the simulation runs them on virtual time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import count, cycle
from random import Random
from typing import Any, Protocol

from jepsen.checkers.mqtt import WILL_QOS, MqttChecker
from jepsen.clients import mqtt_packets as p
from jepsen.clients.mqtt import MqttIndeterminate, MqttLink
from jepsen.history import HistoryEvent

FILTER, SHARED = "devices/#", "shared"
RIVALS, BATCH_MAX, RECEIVE_MAX = 4, 12, 100
# A CONNECT must outlast the lease of a node that is cut off.
CONNECT_S, ANSWER_S = 12.0, 5.0
WAIT_S, RETRY_S, DRAIN_S = 0.1, 0.1, 120.0
# The drain ends after this long without a delivery, or after the longer time if one is missing.
QUIET_S, MISSING_S = 2.0, 30.0


class MqttSurroundings(Protocol):
    """Provides the cluster and the history."""

    login: dict[str, Any]  # the user and the password, if any

    @property
    def is_running(self) -> bool: ...

    async def open(self, link: MqttLink) -> None:
        """Connects to a random node. Raises OSError."""

    def new_process(self) -> int: ...

    def write(self, process: int, kind: str, function: str, value: Any, error: str) -> None: ...


@dataclass
class _Device:
    """`unanswered` has the PUBLISH or PUBREL packets that it must repeat, in order. `received` has
    the packet ids of QoS 2 that it has passed on, until their PUBREL."""

    client: str
    version: int
    qos: int
    inbox: str = ""
    is_persistent: bool = True
    link: MqttLink | None = None
    process: int = -1  # of the connection
    moves_at: float = 0.0
    unanswered: dict[int, p.Packet] = field(default_factory=dict)
    received: set[int] = field(default_factory=set)


class MqttDevices:
    """A connection lasts for up to `life_s`, and a publisher sends a batch every `pause_s`."""

    def __init__(
        self, around: MqttSurroundings, random: Random, *, life_s: float, pause_s: float
    ) -> None:
        self.checker = MqttChecker()
        self._around = around
        self._random = random
        self._life_s, self._pause_s = life_s, pause_s
        self._values, self._indexes = count(), count()
        self._quiet_since = 0.0
        self._is_drained = False
        self._publishers = [
            *(_Device(f"publisher-{v}-{qos}", v, qos) for v in (4, 5) for qos in (1, 2)),
            _Device("publisher-clean", 5, 1, is_persistent=False),
        ]
        self._subscribers = [
            _Device("offline", 5, 2, "offline"),  # It waits for the drain.
            *(_Device(f"subscriber-{v}", v, 2, f"subscriber-{v}") for v in (4, 5)),
            *(_Device(f"member-{v}", v, 1, SHARED) for v in (4, 5)),
        ]

    async def set_up(self, bystanders: Sequence[str] = ()) -> None:
        """First creates a session without subscriptions for each of the `bystanders`."""
        async with asyncio.timeout(DRAIN_S):
            await asyncio.gather(*map(self._leave_session, bystanders))
            await asyncio.gather(*map(self._subscribe, self._subscribers))

    async def run(self) -> None:
        await asyncio.gather(
            *map(self._publish, self._publishers),
            *(self._consume(one, lambda: self._around.is_running) for one in self._subscribers[1:]),
            *(self._compete(f"rival-{number}") for number in range(RIVALS)),
        )

    async def drain(self) -> None:
        self._life_s = DRAIN_S
        with suppress(MqttIndeterminate), self._operation(self._around.new_process(), "drain"):
            readers = (
                self._consume(one, lambda: not self._is_drained) for one in self._subscribers
            )
            is_quiet, *_ = await asyncio.gather(self._await_quiet(), *readers)
            if not is_quiet:
                raise MqttIndeterminate("the subscribers did not come to rest")

    @contextmanager
    def _operation(self, process: int, function: str, **asked: Any) -> Iterator[dict[str, Any]]:
        """Records the block as an operation. The block may add its results to the value."""

        def record(kind: str, error: str = "") -> None:
            self._around.write(process, kind, function, asked, error)
            index = next(self._indexes)
            self.checker.observe(
                HistoryEvent(index=index, process=process, type=kind, f=function, value=asked)
            )

        record("invoke")
        try:
            yield asked
        except MqttIndeterminate as error:
            record("info", str(error))
            raise
        record("ok")

    # Connections

    async def _leave_session(self, client: str) -> None:
        while True:
            with suppress(MqttIndeterminate):
                link = await self._connect(_Device(client, 5, 1))
                link.socket.abort()
                return
            await asyncio.sleep(RETRY_S)

    async def _connect(self, device: _Device, will: int | None = None) -> MqttLink:
        link, device.process = MqttLink(device.version), self._around.new_process()
        asked = {"client": device.client, "persistent": device.is_persistent, "will": will}
        connect = p.encode_connect(
            device.client,
            version=device.version,
            clean_start=not device.is_persistent,
            will=None if will is None else p.message("devices/wills", b"%d" % will, WILL_QOS),
            session_expiry=3_600 * device.is_persistent,
            receive_max=RECEIVE_MAX,
            **self._around.login,
        )
        with self._operation(device.process, "mqtt-connect", **asked) as value:
            try:
                async with asyncio.timeout(ANSWER_S):
                    await self._around.open(link)
            except OSError as error:  # A TimeoutError is an OSError.
                raise MqttIndeterminate(f"{type(error).__name__}: {error}") from error
            link.socket.write(connect)
            try:
                value["present"] = (await link.expect(p.CONNACK, CONNECT_S)).session_present
            except MqttIndeterminate:
                link.socket.abort()
                raise
        return link

    async def _use(self, device: _Device, work: Callable[[MqttLink], Awaitable[None]]) -> bool:
        """Does the work on the device's connection, which it first replaces if that is due."""
        old = device.link
        try:
            if (link := old) is None or _now() >= device.moves_at:
                if old is not None and self._random.random() < 0.5:
                    old.socket.abort()  # Otherwise the cluster has to close it.
                link = device.link = await self._connect(device)
                device.moves_at = _now() + self._random.uniform(0.2, 1.0) * self._life_s
                link.send(*device.unanswered.values())
            await work(link)
        except MqttIndeterminate:
            self._hang_up(device)
            await asyncio.sleep(RETRY_S)
            return False
        finally:
            if old is not None and old is not device.link:
                old.socket.abort()
        return True

    def _hang_up(self, device: _Device) -> None:
        if device.link is not None:
            device.link.socket.abort()
            device.link = None

    async def _compete(self, client: str) -> None:
        """Keeps taking over its own client id, and pings each connection while it lasts."""

        async def ping(process: int, link: MqttLink) -> None:
            with suppress(MqttIndeterminate):
                while self._around.is_running:
                    with self._operation(process, "mqtt-ping", client=client):
                        link.send(p.Packet(p.PINGREQ))
                        await link.expect(p.PINGRESP, CONNECT_S)
                    await asyncio.sleep(WAIT_S)
            link.socket.abort()

        async with asyncio.TaskGroup() as pings:
            while self._around.is_running:
                device = _Device(client, self._random.choice((4, 5)), 0, is_persistent=False)
                with suppress(MqttIndeterminate):
                    link = await self._connect(device, will=next(self._values))
                    pings.create_task(ping(device.process, link))
                await asyncio.sleep(self._random.uniform(0.05, 0.4) * self._life_s)

    # Publishers

    async def _publish(self, device: _Device) -> None:
        packet_ids = cycle(range(1, 2 * BATCH_MAX))  # They are soon used again.
        while self._around.is_running:
            values = [next(self._values) for _ in range(self._random.randint(1, BATCH_MAX))]
            topic = f"devices/{device.client}"
            batch = [
                replace(p.message(topic, b"%d" % value, device.qos), packet_id=next(packet_ids))
                for value in values
            ]
            asked = {"client": device.client, "qos": device.qos, "values": values}
            with (
                suppress(MqttIndeterminate),
                self._operation(self._around.new_process(), "mqtt-publish", **asked) as value,
            ):
                await self._complete(device, batch, value.setdefault("confirmed", []))
            await asyncio.sleep(self._random.uniform(0, 2 * self._pause_s))
        self._hang_up(device)

    async def _complete(self, device: _Device, batch: list[p.Packet], confirmed: list[int]) -> None:
        """Sends the batch, and then on each new connection what is still unanswered."""

        async def exchange(link: MqttLink) -> None:
            link.send(*batch)
            device.unanswered |= {one.packet_id: replace(one, dup=True) for one in batch}
            batch.clear()
            while device.unanswered:
                if not (packets := await link.receive(ANSWER_S)):
                    raise MqttIndeterminate("no answer")
                for packet in packets:
                    if (sent := device.unanswered.pop(packet.packet_id, None)) is None:
                        continue
                    if sent.kind == p.PUBLISH and packet.reason < p.FAILURE:
                        confirmed.append(int(sent.payload))
                        if sent.qos == 2:
                            release = p.Packet(p.PUBREL, packet.packet_id)
                            link.send(device.unanswered.setdefault(packet.packet_id, release))
                if device.unanswered and _now() >= device.moves_at:
                    raise MqttIndeterminate("the device moves in the middle of an exchange")

        while not await self._use(device, exchange):
            if not (device.is_persistent and self._around.is_running):
                device.unanswered.clear()
                raise MqttIndeterminate("the device has given up")

    # Subscribers

    async def _subscribe(self, device: _Device) -> None:
        async def subscribe(link: MqttLink) -> None:
            topic = f"$share/{SHARED}/{FILTER}" if device.inbox == SHARED else FILTER
            asked = {"inbox": device.inbox, "qos": device.qos}
            with self._operation(device.process, "mqtt-subscribe", **asked):
                link.send(p.Packet(p.SUBSCRIBE, 1, topic=topic, payload=bytes([device.qos])))
                if (code := (await link.expect(p.SUBACK, CONNECT_S)).payload[0]) != device.qos:
                    raise MqttIndeterminate(f"the SUBACK has {code:#x}")

        while not await self._use(device, subscribe):
            pass
        self._hang_up(device)

    async def _consume(self, device: _Device, goes_on: Callable[[], bool]) -> None:
        async def read(link: MqttLink) -> None:
            values: list[int] = []
            answers = [_answer(device, one, values) for one in await link.receive(WAIT_S)]
            if values:
                self._quiet_since = _now()
                process = self._around.new_process()
                with self._operation(process, "mqtt-deliver", inbox=device.inbox) as value:
                    value["values"] = values
            if _now() < device.moves_at:
                link.send(*filter(None, answers))  # The last ones of a connection get lost.

        while goes_on():
            await self._use(device, read)
        self._hang_up(device)

    async def _await_quiet(self) -> bool:
        """Counts only the time during which every subscriber is connected."""
        self._quiet_since = began_at = _now()
        while not self._is_drained and _now() < began_at + DRAIN_S:
            await asyncio.sleep(WAIT_S)
            if any(one.link is None for one in self._subscribers):
                self._quiet_since = _now()
            elif (quiet_s := _now() - self._quiet_since) > QUIET_S:
                self._is_drained = quiet_s > MISSING_S or not any(self.checker.missing())
        is_quiet, self._is_drained = self._is_drained, True
        return is_quiet


def _now() -> float:
    return asyncio.get_running_loop().time()


def _answer(device: _Device, packet: p.Packet, values: list[int]) -> p.Packet | None:
    """Adds a new message to `values`, as -1 if its payload is damaged."""
    if packet.kind == p.PUBREL:
        device.received.discard(packet.packet_id)
        return p.Packet(p.PUBCOMP, packet.packet_id)
    if packet.kind != p.PUBLISH:
        return None
    if packet.qos < 2 or packet.packet_id not in device.received:
        values.append(int(packet.payload) if packet.payload.isdigit() else -1)
    if packet.qos == 2:
        device.received.add(packet.packet_id)
    return p.Packet(p.PUBREC if packet.qos == 2 else p.PUBACK, packet.packet_id)
