"""Has the rows of OpenWire and STOMP."""

from functools import partial

from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.command_codec import STRUCTURES
from node.protocols.activemq.stomp.session import _HANDLERS
from tests.simulation.matrix import receivers
from tests.simulation.openwire.client import JmsClient
from tests.simulation.removals import table as t
from tests.simulation.removals.scenes import BareTopic, Condition, Queue, Scene, Subscription
from tests.simulation.removals.table import Row, Table
from tests.simulation.stomp.client import StompClient


class Durable(Scene):
    """Is a durable subscriber. Its client id, its name and its topic are all the scene's name."""

    lacks = Condition.KEPT_LETTERS  # They go to ActiveMQ.DLQ.

    async def create(self):
        await _subscribe(self)
        await self.find_subscription()


async def _jms(scene):
    client = JmsClient(f"ID:host-1-1700000000000-2:{next(scene.clients.numbers)}")
    client.attach(scene.clients.node.openwire, scene.clients.cluster.new_peer())
    await client.open(client_id=scene.name)
    return client


async def _subscribe(scene, suffix="", **fields):
    client = await _jms(scene)
    topic = c.WireTopic(scene.name + suffix)
    await client.consume(topic, 0, subscription_name=scene.name, **fields)
    await client.close()


async def _unsubscribe(scene):
    client = await _jms(scene)
    await client.call(c.RemoveSubscriptionInfo(client.id, scene.name, scene.name))


async def _destroy(kind, scene, suffix=""):
    await (await _jms(scene)).delete(kind(scene.name + suffix))


async def _send(scene):
    await (await _jms(scene)).send(c.WireQueue(scene.name), "99")


class _Poisoning(receivers.OpenWire):
    kind = c.AckType.POISON

    async def _acknowledge(self, dispatch):
        self.consumer.ack([dispatch], self.kind)


async def _through_shared_letters(scene):
    """A JMS or STOMP client sends its dead letters to this queue, which no other row consumes."""
    scene.neighbours.append("ActiveMQ.DLQ")


def _commands(_clients):
    return [one.__name__ for one in STRUCTURES.values() if issubclass(one, c.WireCommand)]


OPENWIRE = Table(
    "openwire",
    _commands,
    [
        Row("DestinationInfo", partial(_destroy, c.WireQueue), t.everything),
        Row("DestinationInfo", partial(_destroy, c.WireTopic), t.everything, on=(BareTopic,)),
        Row(
            "DestinationInfo",
            partial(_destroy, c.WireTopic),
            note="in use",
            on=(Durable, Queue),
            error="subscri|queue",
            protection=t.Protection.ALWAYS_REFUSES,
        ),
        Row("RemoveSubscriptionInfo", _unsubscribe, t.everything, on=(Durable,)),
        Row("OpenConsumer", _subscribe, note="again", on=(Durable,)),
        Row(
            "OpenConsumer",
            partial(_subscribe, suffix="-other"),
            t.everything,
            note="another topic",
            on=(Durable,),
        ),
        Row(
            "OpenConsumer",
            partial(_subscribe, selector="a = 1"),
            t.everything,
            note="another selector",
            on=(Durable,),
        ),
        Row("TextMessage", _send, needs_space=True),
        t.consuming("OpenConsumer MessageAck", receivers.OpenWire),
        t.consuming(
            "MessageAck",
            _Poisoning,
            removes=t.nothing,
            note="poison",
            prepare=_through_shared_letters,
        ),
    ],
    {
        "It is a TextMessage with another body.": """WireMessage BytesMessage MapMessage
            ObjectMessage StreamMessage BlobMessage""",
        t.CONNECTS: """OpenConnection SessionInfo ProducerInfo KeepAliveInfo ShutdownInfo RemoveInfo
            ControlCommand FlushCommand ConnectionControl ConsumerControl MessagePull""",
        t.ANSWERS: "BrokerInfo AsyncError Response ExceptionResponse ProducerAck MessageDispatch",
        t.TRANSACTS: "TransactionCommand",
    },
    f"IllegalStateException.*{t.PROTECTED}",
)


async def _stomp(scene):
    client = StompClient(scene.clients.node.stomp, scene.clients.cluster.new_peer())
    await client.open(client_id=scene.name)
    return client


async def _subscribe_durably(scene, suffix="", **headers):
    options = {"subscriptionName": scene.name}
    client = await _stomp(scene)
    await client.subscribe(f"/topic/{scene.name}{suffix}", "client", activemq=options, **headers)
    await client.call("DISCONNECT")


async def _unsubscribe_durably(scene):
    headers = {"activemq.subscriptionName": scene.name}
    await (await _stomp(scene)).call("UNSUBSCRIBE", id="s", **headers)


_RABBITMQ_DURABLE = {"durable": "true", "auto-delete": "false"}


class _RabbitmqDurable(Durable):
    """Is a durable subscription as RabbitMQ's STOMP clients make it."""

    async def create(self):
        await _subscribe_as_in_rabbitmq(self)
        await self.find_subscription()


async def _subscribe_as_in_rabbitmq(scene, *, is_removed=False, **headers):
    client = await _stomp(scene)
    await client.subscribe(f"/topic/{scene.name}", "client", **_RABBITMQ_DURABLE, **headers)
    await client.call("UNSUBSCRIBE", id="s", **(_RABBITMQ_DURABLE if is_removed else {}))
    await client.call("DISCONNECT")


async def _subscribe_with_a_limit(scene):
    client = await _stomp(scene)
    await client.subscribe(f"/queue/{scene.name}", "client", x_max_length=2)
    await client.call("DISCONNECT")


async def _publish(scene):
    await (await _stomp(scene)).publish(f"/queue/{scene.name}", b"99", x_max_length=2)


class _Nacking(receivers.Stomp):
    async def _acknowledge(self, message):
        await self.client.nack(message)


STOMP = Table(
    "stomp",
    lambda _clients: _HANDLERS,
    [
        Row("UNSUBSCRIBE", _unsubscribe_durably, t.everything, on=(Durable,)),
        Row(
            "UNSUBSCRIBE",
            partial(_subscribe_as_in_rabbitmq, is_removed=True),
            t.everything,
            on=(_RabbitmqDurable,),
            protection=t.Protection.SPARES,
        ),
        Row(
            "SUBSCRIBE",
            partial(_subscribe_durably, suffix="-other"),
            t.everything,
            note="another topic",
            on=(Durable,),
        ),
        Row(
            "SUBSCRIBE",
            partial(_subscribe_durably, selector="a = 1"),
            t.everything,
            note="another selector",
            on=(Durable,),
        ),
        Row(
            "SUBSCRIBE",
            partial(_subscribe_as_in_rabbitmq, x_max_length=2),
            note="a limit",
            on=(_RabbitmqDurable,),
        ),
        Row("SUBSCRIBE", _subscribe_with_a_limit, note="a limit", on=(Queue, Subscription)),
        Row("SEND", _publish, needs_space=True),
        t.consuming("SUBSCRIBE ACK", receivers.Stomp),
        t.consuming(
            "NACK",
            _Nacking,
            removes=t.nothing,
            prepare=_through_shared_letters,
        ),
    ],
    {t.CONNECTS: "CONNECT STOMP DISCONNECT", t.TRANSACTS: "BEGIN COMMIT ABORT"},
    t.PROTECTED,
)
