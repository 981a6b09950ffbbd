"""Plays the steps of a deployment in one virtual host of either broker."""

import asyncio
from contextlib import closing

from tests.amqp.parity.deployments.amqp10_client import Amqp10Client
from tests.amqp.parity.deployments.amqp_client import AmqpClient
from tests.amqp.parity.deployments.hosts import PASSWORD
from tests.amqp.parity.deployments.management_client import Refused
from tests.deployments import model as m

AMQP = "0-9-1"
AMQP10 = "1.0"
NATIVE = "native"


class Fetch(m.Step):
    """The first part of a `Take`, which leaves the messages with a consumer."""

    consumer: str
    protocol: str
    queue: str
    limit: int
    is_restricted: bool = False


class Refill(m.Step):
    """Gives a consumer credit for the messages that it has settled."""

    consumer: str


class ReadBack(m.Step):
    kinds: tuple[str, ...]


class Player:
    """A queue or exchange is bound, purged and deleted through the protocol that declared it."""

    def __init__(self, host):
        self.host = host
        self._runner = asyncio.Runner()
        self._clients = {protocol: self._connect(protocol) for protocol in (AMQP, AMQP10)}
        self._declarers = {}
        self._exclusive_queues = set()
        self._consumers = {}
        self._own_clients = {}  # of the consumers that have a connection to themselves

    def close(self):
        for client in (*self._own_clients.values(), *self._clients.values()):
            client.close()
        self._runner.close()
        self.host.close()

    def play(self, step):
        """Returns the broker's answer, which can be a `Refused`."""
        try:
            match step:
                case m.Publish():
                    return self._publish(step)
                case ReadBack():
                    return {kind: self.host.management.read_back(kind) for kind in step.kinds}
                case m.Step(consumer=_):
                    return self._consume(step)
            return self._configure(step)
        except Refused as refusal:
            return refusal

    def new_messages(self):
        """Returns what each consumer has received since the last call."""
        received = {name: one.new_messages() for name, one in self._consumers.items()}
        return {name: messages for name, messages in received.items() if messages}

    def _connect(self, protocol, *, is_restricted=False):
        login = (self.host.name, PASSWORD) if is_restricted else ()
        if protocol == AMQP:
            return AmqpClient(self.host.address, self.host.name, *login)
        return Amqp10Client(self._runner, self.host.address, self.host.name, *login)

    def _declarer(self, name):
        return self._declarers.get(name, self._clients[AMQP])

    def _configure(self, step):
        management = self.host.management
        match step:
            case m.DeclareQueue():
                self._declare_queue(step)
            case m.DeclareExchange():
                client = self._clients.get(step.origin, management)
                client.declare_exchange(step)
                self._declarers.setdefault(step.exchange, client)
            case m.DeleteQueue():
                self._declarer(step.queue).delete_queue(step.queue)
                self._declarers.pop(step.queue, None)
                self._exclusive_queues.discard(step.queue)
            case m.DeleteExchange():
                self._declarer(step.exchange).delete_exchange(step.exchange)
            case m.Purge():
                self._declarer(step.queue).purge(step.queue)
            case m.Bind():
                self._declarer(step.destination).bind(step)
            case m.Unbind():
                self._declarer(step.binding.destination).unbind(step.binding)
            case m.SetPolicy():
                management.set_policy(step)
            case m.DeletePolicy():
                management.delete_policy(step)
            case m.Reimport():
                management.reimport()
            case m.Revoke():
                self.host.deny(step.right, step.resource)
            case m.Grant():
                self.host.allow(step.right, step.resource)
            case _:
                raise NotImplementedError(step)

    def _declare_queue(self, step):
        client = self._clients.get(step.origin, self.host.management)
        client.declare_queue(step)
        self._declarers.setdefault(step.queue, client)
        if step.type == "exclusive":
            self._exclusive_queues.add(step.queue)
        elif step.placement == "dedicated":
            self.host.dedicate(step.queue)

    def _publish(self, step):
        if step.protocol == NATIVE:
            return self.host.native_publisher(self._clients[AMQP]).publish(step)
        if step.is_restricted:
            with closing(self._connect(step.protocol, is_restricted=True)) as client:
                return client.publish(step)
        return self._clients[step.protocol].publish(step)

    def _consume(self, step):
        match step:
            case m.Subscribe() | Fetch():
                self._start_consumer(step)
            case m.Settle():
                self._consumers[step.consumer].settle(step.outcome)
            case Refill():
                self._consumers[step.consumer].refill()
            case m.Pause():
                self._consumers[step.consumer].pause()
            case m.Disconnect():
                self._disconnect(step)

    def _start_consumer(self, step):
        client = self._clients[step.protocol]
        may_disconnect = isinstance(step, m.Subscribe) and step.queue not in self._exclusive_queues
        if may_disconnect or step.is_restricted:
            client = self._connect(step.protocol, is_restricted=step.is_restricted)
            self._own_clients[step.consumer] = client
        consumer = self._consumers[step.consumer] = client.consumer()
        try:
            if isinstance(step, Fetch):
                consumer.fetch(step.queue, step.limit)
            else:
                consumer.subscribe(step)
        except Refused:
            self._disconnect(m.Disconnect(step.consumer))
            raise

    def _disconnect(self, step):
        consumer = self._consumers.pop(step.consumer)
        if step.consumer in self._own_clients:
            self._own_clients.pop(step.consumer).close(is_abrupt=step.is_abrupt)
        else:
            consumer.close()
