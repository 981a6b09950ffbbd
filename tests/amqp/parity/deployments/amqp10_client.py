"""Plays steps through AMQP 1.0. Each method runs the event loop of its player until it is done."""

import asyncio
from contextlib import suppress
from dataclasses import asdict
from functools import wraps
from urllib.parse import quote

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Array, Described, Int, Symbol, ULong
from node.protocols.amqp10.sections import Header
from tests.amqp.parity.deployments.management_client import Refused
from tests.amqp10.parity.probe import Probe
from tests.simulation.amqp10.client import Ended, address_of

# RabbitMQ has no transactions in AMQP 1.0, so "commit" and "rollback" stand for further outcomes.
_OUTCOMES = {
    "ack": p.ACCEPTED,
    "reject": p.Rejected(),
    "release": p.RELEASED,
    "fail": p.DELIVERY_FAILED,
    "commit": p.Modified(delivery_failed=True, undeliverable_here=True),
    "rollback": p.Modified(),
}
_FILTERS = {
    "x-stream-offset": Symbol("rabbitmq:stream-offset-spec"),
    "x-stream-filter": Symbol("rabbitmq:stream-filter"),
    "x-stream-match-unfiltered": Symbol("rabbitmq:stream-match-unfiltered"),
}


def _blocking(method):
    @wraps(method)
    def run(self, *arguments, **options):
        try:
            return self.runner.run(method(self, *arguments, **options))
        except Ended as ended:
            raise Refused(str(ended.condition), ended) from None

    return run


class Amqp10Client:
    def __init__(self, runner, address, vhost, *login):
        self.runner = runner
        self._probe = runner.run(Probe.connect(address, vhost, *login))

    @_blocking
    async def close(self, *, is_abrupt=False):
        if not is_abrupt:
            with suppress(
                Ended
            ):  # The client's answer to a late detach can find the socket closed.
                await self._probe.client.close()
        self._probe.client.socket.abort()

    def declare_queue(self, step):
        is_exclusive = step.type == "exclusive"
        flags = {"exclusive": is_exclusive, "durable": not is_exclusive}
        self._call("PUT", f"/queues/{step.queue}", {"arguments": step.arguments, **flags})

    def declare_exchange(self, step):
        body = {"type": step.type, "arguments": step.arguments}
        self._call("PUT", f"/exchanges/{step.exchange}", body)

    def delete_queue(self, name):
        self._call("DELETE", f"/queues/{name}")

    def delete_exchange(self, name):
        self._call("DELETE", f"/exchanges/{name}")

    def purge(self, name):
        self._call("DELETE", f"/queues/{name}/messages")

    def bind(self, step):
        body = {"source": step.exchange, f"destination_{step.destination_kind}": step.destination}
        body |= {"binding_key": step.key, "arguments": step.arguments}
        self._call("POST", "/bindings", body)

    def unbind(self, step):
        ends = f"src={step.exchange}&dst{step.destination_kind[0]}={step.destination}"
        for one in self._call("GET", f"/bindings?{ends}&key={quote(step.key)}"):
            if one["arguments"] == step.arguments:
                self._call("DELETE", one["location"])

    @_blocking
    async def publish(self, step):
        (body,) = step.bodies
        parts = _parts(step)
        address = address_of(step.key, step.exchange)
        if step.address_form % 3 == 1:
            parts["to"] = address
            address = None
        elif step.address_form % 3 == 2 and step.key:
            start = f"/exchange/{step.exchange}" if step.exchange else "/amq/queue"
            address = f"{start}/{step.key}"
        session = await self._probe.client.session()
        sender = await session.sender(address)
        outcome = await sender.send(body.encode(), **parts)
        await session.end()
        return outcome.NAME

    @_blocking
    async def consumer(self):
        return Amqp10Consumer(self.runner, await self._probe.client.session())

    @_blocking
    async def _call(self, method, path, body=None):
        status, answer = await self._probe.management.call(method, path, body)
        if status >= 300:
            raise Refused(status, answer)
        return answer


class Amqp10Consumer:
    def __init__(self, runner, session):
        self.runner = runner
        self._session = session
        self._link = None
        self._held = []
        self._prefetch = 0

    @_blocking
    async def close(self):
        if not self._session.ended:
            await self._session.end()

    @_blocking
    async def subscribe(self, step):
        filters = {
            _FILTERS[name]: Described(_FILTERS[name], ULong(value) if type(value) is int else value)
            for name, value in step.arguments.items()
            if name in _FILTERS
        }
        properties = {}
        if "x-priority" in step.arguments:
            properties["rabbitmq:priority"] = Int(step.arguments["x-priority"])
        source = p.Source(address=address_of(step.queue), filter=filters)
        self._link = await self._session.receiver(source, properties=properties)
        self._prefetch = step.prefetch
        await self._link.echo(step.prefetch)

    @_blocking
    async def fetch(self, queue, limit):
        self._link = await self._session.receiver(address_of(queue))
        self._link.deliveries.extend(await self._link.drain(limit))

    @_blocking
    async def pause(self):
        self._prefetch = 0
        await self._link.echo(0)

    @_blocking
    async def refill(self):
        if self._prefetch:
            await self._link.echo(self._prefetch - len(self._held))

    def settle(self, outcome):
        self._link.settle(self._held.pop(0), _OUTCOMES[outcome])

    @_blocking
    async def new_messages(self):
        await asyncio.sleep(0)  # The loop reads what has arrived.
        deliveries = await self._link.take(len(self._link.deliveries))
        self._held += deliveries
        return [_described(one) for one in deliveries]


def _parts(step):
    given = {key: value for key, value in step.properties.items() if key not in ("type", "app_id")}
    priority = given.pop("priority", None)
    header = Header(durable=step.is_persistent, priority=priority, ttl=given.pop("ttl_ms", None))
    if "timestamp_s" in given:
        given["creation_time"] = 1000 * given.pop("timestamp_s")
    application = {name: value for name, value in step.headers.items() if name[:2] != "x-"}
    annotations = {name: value for name, value in step.headers.items() if name[:2] == "x-"}
    if further_keys := application.pop("CC", []) + application.pop("BCC", []):
        annotations["x-cc"] = further_keys
    return {"header": header, "annotations": annotations, "application": application, **given}


def _described(delivery):
    message = delivery.message
    annotations = _plain(message.annotations)
    for death in annotations.get("x-opt-deaths", ()):
        death |= {name: type(death[name]).__name__ for name in ("first-time", "last-time")}
    return {
        "body": delivery.content.decode(),
        **asdict(message.header),
        **asdict(message.properties),
        "annotations": annotations,
        "application": message.application_properties,
    }


def _plain(value):
    match value:
        case Array():
            return [_plain(each) for each in value.items]
        case dict():
            return {str(key): _plain(each) for key, each in value.items()}
    return value
