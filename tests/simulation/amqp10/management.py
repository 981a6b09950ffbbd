"""Sends RabbitMQ's management requests."""

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.sections import Properties, Section, section

PAIRED = {"name": "management", "snd_settle_mode": p.SENDS_SETTLED, "properties": {"paired": True}}
DIRECT_REPLIES = p.Source(
    dynamic=True, expiry_policy="link-detach", capabilities=("rabbitmq:volatile-queue",)
)


def request(method, path, body=None):
    properties = Properties(message_id=path[:50], subject=method, to=path, reply_to="$me")
    return properties.encode() + section(Section.VALUE, body)


class Management:
    @classmethod
    async def on(cls, session):
        self = cls()
        self.session = session
        self.requests = await session.sender("/management", **PAIRED)
        self.responses = await session.receiver("/management", **PAIRED)
        return self

    async def call(self, method, path, body=None):
        """Returns the status and the body of the response."""
        self.responses.flow(1)
        await self.requests.until(lambda: self.requests.credit > 0)
        self.requests.transfer(request(method, path, body), settled=True)
        await self.requests.until(lambda: self.responses.deliveries)
        (response,) = await self.responses.take()
        assert response.message.properties.correlation_id == path[:50]
        return int(response.message.properties.subject), response.body

    async def ok(self, method, path, body=None):
        status, answer = await self.call(method, path, body)
        assert status < 300, (status, answer)
        return answer

    async def declare(self, name, arguments=None, **flags):
        return await self.ok("PUT", f"/queues/{name}", {"arguments": arguments or {}, **flags})

    async def bind(self, exchange, queue, key="", arguments=None):
        ends = {"source": exchange, "destination_queue": queue}
        await self.ok(
            "POST", "/bindings", {**ends, "binding_key": key, "arguments": arguments or {}}
        )

    async def count(self, name):
        return (await self.ok("GET", f"/queues/{name}"))["message_count"]
