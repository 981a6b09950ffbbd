"""Has the rows of MQTT's packets, and of the RPCs for its sessions, messages and mappings."""

from functools import partial

from node.protocols.mqtt.packets import Kind
from node.store.metadata.topics.model import RETAINED_TOPIC
from tests.simulation.mqtt.client import MqttClient
from tests.simulation.removals import table as t
from tests.simulation.removals.rpcs import confirm, over_grpc
from tests.simulation.removals.scenes import MESSAGES, Condition, Scene, Topic, WaitingTopic, moment
from tests.simulation.removals.table import Protection, Refused, Row, Table

_NOT_A_QUEUE = Condition.KEPT_LETTERS | Condition.PAUSED | Condition.DELAYED


async def _connect(scene, client_id, *, auto_ack=True, **options):
    client = MqttClient(
        scene.clients.node.mqtt, scene.clients.cluster.new_peer(), auto_ack=auto_ack
    )
    await client.open(client_id, **options)
    return client


class _Session(Scene):
    """Is a persistent session whose client is away. No policy protects it."""

    lacks = _NOT_A_QUEUE | Condition.PROTECTED | Condition.PROTECTED_BY_POLICY

    def resume(self, **options):
        options = {"clean_start": False, "session_expiry": 3_600, **options}
        return _connect(self, self.name, **options)

    async def create(self):
        client = await self.resume()
        await client.subscribe(f"{self.name}/#")
        await client.disconnect()

    async def fill(self, **options):
        sensor = await _connect(self, f"{self.name}-sensor")
        for number in MESSAGES:
            await sensor.publish(f"{self.name}/{number}", b"%d" % number, **options)
        await sensor.disconnect()

    async def consume(self):
        client = await self.resume()
        self.received += [int(one.payload) for one in await client.take_within(1)]
        await client.disconnect()

    async def consume_kept_letters(self):
        """It has none."""


class _Retained(_Session):
    """Has retained messages, whose topic all such scenes share."""

    lacks = _NOT_A_QUEUE | Condition.PROTECTED_BY_POLICY

    async def create(self):
        self.topic = RETAINED_TOPIC

    async def fill(self):
        await super().fill(retain=True)

    async def note_events(self):
        """Those of the other scenes are among them."""

    async def consume(self):
        client = await _connect(self, self.name)
        await client.subscribe(f"{self.name}/#")
        self.readable |= {int(one.payload) for one in await client.take_within(1)}


async def _start_clean(scene):
    await (await scene.resume(clean_start=True)).disconnect()


async def _end_session(expiry_s, scene):
    await (await scene.resume(auto_ack=False)).disconnect(session_expiry=expiry_s)


async def _change_filter(change, scene):
    client = await scene.resume(auto_ack=False)
    await change(client, f"{scene.name}/#")
    await client.disconnect()


async def _acknowledge(scene):
    client = await scene.resume(auto_ack=False)
    for message in await client.take(2):
        scene.taken.add(int(message.payload))
        client.ack(message)
    await moment()
    await client.disconnect()


async def _clear_retained(scene):
    if reason := await (await _connect(scene, scene.name)).publish(f"{scene.name}/3", retain=True):
        raise Refused(f"reason {reason:#x}")


def _delete_session(scene):
    return confirm(over_grpc, scene, "DeleteMqttSession", client_id=scene.name)


def _delete_retained(scene):
    return confirm(over_grpc, scene, "DeleteRetainedMessages", topic_filter=f"{scene.name}/#")


def _mapping(rpc, scene, **fields):
    mapping = {"topic_filter": f"{scene.name}/#", "topic": scene.topic, **fields}
    return confirm(over_grpc, scene, rpc, mapping=mapping)


_session = partial(Row, on=(_Session,))
_set_mapping = partial(_mapping, "SetMqttMapping")
_mapped = partial(Row, "", on=(Topic,), prepare=_set_mapping, protection=Protection.ALWAYS_REFUSES)

MQTT = Table(
    "mqtt",
    lambda _clients: [kind.name for kind in Kind],
    [
        _session("CONNECT", _start_clean, t.everything),
        _session("DISCONNECT", partial(_end_session, 0), t.everything),
        _session("DISCONNECT", partial(_end_session, 5), t.everything, note="a short expiry"),
        _session("SUBSCRIBE", partial(_change_filter, MqttClient.subscribe)),
        _session("UNSUBSCRIBE", partial(_change_filter, MqttClient.unsubscribe)),
        _session("PUBACK", _acknowledge, t.taken),
        _session("", _delete_session, t.everything, note="the RPC DeleteMqttSession"),
        Row(
            "PUBLISH",
            _clear_retained,
            t.only(3),
            on=(_Retained,),
            protection=Protection.ALLOWS,
            needs_space=True,
        ),
        Row(
            "",
            _delete_retained,
            t.everything,
            note="the RPC DeleteRetainedMessages",
            on=(_Retained,),
            needs_space=True,
        ),
        Row("", _set_mapping, note="the RPC SetMqttMapping", on=(Topic,)),
        Row("", _set_mapping, t.everything, note="the RPC SetMqttMapping", on=(WaitingTopic,)),
        _mapped(partial(_mapping, "DeleteMqttMapping"), note="the RPC DeleteMqttMapping"),
        _mapped(
            partial(_set_mapping, direction="MQTT_DIRECTION_IN"),
            note="the RPC SetMqttMapping, inward",
        ),
    ],
    {
        "It is a PUBACK in two steps.": "PUBREC PUBREL PUBCOMP",
        t.CONNECTS: "PINGREQ AUTH",
        t.ANSWERS: "CONNACK SUBACK UNSUBACK PINGRESP",
    },
    f"OPERATION_CONFLICT.*{t.PROTECTED}",
)
