"""Has the rows of AMQP 0-9-1, AMQP 1.0 and RabbitMQ's management API."""

import inspect
import re
from functools import partial

from node.protocols.amqp import methods as m
from node.protocols.amqp.method_codec import METHODS
from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.composites import Composite
from node.protocols.amqp10.rabbitmq import operations
from node.protocols.http.rabbitmq.routes import ManagementApi
from node.protocols.rabbitmq_json.policy_json import EFFECTIVE_KEYS
from tests.simulation.amqp.publishers import confirmed, confirming
from tests.simulation.amqp10.client import address_of
from tests.simulation.amqp10.management import Management
from tests.simulation.matrix import receivers
from tests.simulation.removals import table as t
from tests.simulation.removals.activemq import Durable
from tests.simulation.removals.rpcs import http
from tests.simulation.removals.scenes import (
    LIMIT_MS,
    Condition,
    LargeTopic,
    Queue,
    Scene,
    Subscription,
    Topic,
)
from tests.simulation.removals.table import Protection, Refused, Row, Table

_DIRECT = "amq.direct"
_LIMITED = {"x-max-length": 2}


# --- AMQP 0-9-1


async def _call(scene, method):
    return await (await scene.clients.cluster.channel()).call(method)


async def _counted(kind, scene, **fields):
    reply = await _call(scene, kind(queue=scene.name, **fields))
    scene.announce_to_client(reply.message_count)


def _declare_limited(scene, suffix=""):
    return _call(scene, m.QueueDeclare(queue=scene.name + suffix, durable=True, arguments=_LIMITED))


def _bind(scene):
    return _call(scene, m.QueueBind(queue=scene.name, exchange=_DIRECT, routing_key=scene.name))


async def _add_exchange(scene):
    """Leaves the letters of a source one binding of two exchanges away from the queue."""
    await scene.add_source(dead_letter_exchange=_DIRECT, dead_letter_routing_key=scene.name)
    await _call(scene, m.ExchangeDeclare(exchange=scene.name, type="fanout", durable=True))
    await _call(scene, m.QueueBind(queue=scene.name, exchange=scene.name))


def _bind_exchange(scene):
    method = m.ExchangeBind(destination=scene.name, source=_DIRECT, routing_key=scene.name)
    return _call(scene, method)


async def _add_source_without_exchange(scene):
    await scene.add_source(dead_letter_exchange=scene.name, dead_letter_routing_key=scene.name)
    await _bind(scene)


_ALTERNATE = {"alternate-exchange": _DIRECT}


def _declare_exchange(scene):
    return _call(scene, m.ExchangeDeclare(exchange=scene.name, type="fanout", arguments=_ALTERNATE))


async def _publish(scene):
    channel = await confirming(scene.clients.cluster)
    channel.publish(scene.name, b"99")
    if await confirmed(channel, 1) != [True]:
        raise Refused("basic.nack, as for a full disk")


class _AutoDeleting(Scene):
    lacks = Condition.PROTECTED | Condition.PROTECTED_BY_POLICY

    async def create(self):
        await _call(self, m.QueueDeclare(queue=self.name, durable=True, auto_delete=True))


async def _cancel(scene):
    channel = await scene.clients.cluster.channel()
    await channel.call(m.BasicCancel(consumer_tag=await channel.consume(scene.name)))
    await channel.close()


class _Rejecting(receivers.Amqp):
    async def _acknowledge(self, tag):
        self.channel.send(m.BasicReject(delivery_tag=tag, requeue=False))


class _Nacking(receivers.Amqp):
    requeue = False

    async def _acknowledge(self, tag):
        self.channel.send(m.BasicNack(delivery_tag=tag, requeue=self.requeue))


class _Requeuing(_Nacking):
    requeue = True


class _Getting(receivers.Amqp):
    async def _open(self):
        self.channel = await self.clients.cluster.channel()

    async def _take(self, count):
        messages = [await self.channel.get(self.queue.name) for _ in range(count)]
        return [(one.body, one.delivery_tag) for one in messages if one]


_REPLIES = ("-ok", ".get-empty", ".return", ".deliver")
_CONNECTIONS = ("connection.", "channel.")


def _methods(_clients):
    names = (one.NAME for one in METHODS.values())
    return [one for one in names if not one.endswith(_REPLIES) and not one.startswith(_CONNECTIONS)]


AMQP = Table(
    "amqp",
    _methods,
    [
        Row("queue.purge", partial(_counted, m.QueuePurge), t.everything),
        Row("queue.delete", partial(_counted, m.QueueDelete), t.everything),
        Row(
            "queue.delete",
            partial(_counted, m.QueueDelete, if_unused=True),
            t.everything,
            note="if_unused",
        ),
        Row(
            "queue.delete",
            partial(_counted, m.QueueDelete, if_empty=True),
            note="if_empty",
            error="406",
        ),
        Row("queue.declare", _declare_limited, on=(Queue, Subscription), error="406"),
        Row(
            "queue.declare",
            partial(_declare_limited, suffix="::queue"),
            note="of a subscription",
            on=(Subscription,),
            error="406",
        ),
        t.releasing_letters("queue.bind", _bind),
        t.releasing_letters("exchange.bind", _bind_exchange, prepare=_add_exchange),
        t.releasing_letters(
            "exchange.declare", _declare_exchange, prepare=_add_source_without_exchange
        ),
        Row("basic.publish confirm.select", _publish, needs_space=True),
        t.consuming("basic.consume basic.qos basic.ack", receivers.Amqp),
        Row("basic.cancel", _cancel),
        Row("basic.cancel", _cancel, t.everything, on=(_AutoDeleting,)),
        t.consuming("basic.get", _Getting),
        t.consuming("basic.reject", _Rejecting),
        t.consuming("basic.nack", _Nacking),
        t.consuming("basic.nack", _Requeuing, removes=t.nothing, note="requeue"),
    ],
    {
        t.CONNECTS: "access.request basic.recover basic.recover-async",
        t.ROUTES: "exchange.delete exchange.unbind queue.unbind",
        t.TRANSACTS: "tx.select tx.commit tx.rollback",
    },
    f"channel 406 .*{t.PROTECTED}",
)


# --- AMQP 1.0


async def _manage(scene, method, path, body=None):
    management = await Management.on(await scene.clients.cluster.session())
    status, answer = await management.call(method, path.format(scene.name), body)
    if status >= 300:
        raise Refused(f"{status} {answer}")
    return answer


async def _delete_counted(path, scene):
    scene.announce_to_client((await _manage(scene, "DELETE", path))["message_count"])


def _post_binding(scene):
    ends = {"source": _DIRECT, "destination_queue": scene.name}
    return _manage(scene, "POST", "/bindings", {**ends, "binding_key": scene.name, "arguments": {}})


def _put(path, body):
    return lambda scene: _manage(scene, "PUT", path, body)


async def _transfer(scene):
    sender = await (await scene.clients.cluster.session()).sender(address_of(scene.name))
    if (outcome := await sender.send(b"99")) != p.ACCEPTED:
        raise Refused(outcome)


async def _attach_durably(scene, source):
    session = await scene.clients.cluster.session(container_id=scene.name)
    return await session.receiver(source, name=scene.name)


async def _close_durable_link(scene):
    await (await _attach_durably(scene, None)).detach()


async def _attach_to_another_topic(scene):
    await _attach_durably(scene, p.Source(address=f"topic://{scene.name}-other", durable=2))


def _settling(outcome):
    class Settling(receivers.Amqp10):
        async def _acknowledge(self, delivery):
            self.link.settle(delivery, outcome)

    return Settling


def _frames_and_requests(_clients):
    """The management requests have no table but the cases of one `match`."""
    cases = re.findall(r'case "(PUT|POST|DELETE)", \["", (.*)\]', inspect.getsource(operations))
    requests = [f"{method}:{re.sub(', ', '/', path).replace('"', '')}" for method, path in cases]
    frames = [
        one.__name__ for one in vars(p).values() if Composite in getattr(one, "__bases__", ())
    ]
    return requests + frames


AMQP10 = Table(
    "amqp10",
    _frames_and_requests,
    [
        Row("DELETE:queues/name", partial(_delete_counted, "/queues/{}"), t.everything),
        Row(
            "DELETE:queues/name/messages",
            partial(_delete_counted, "/queues/{}/messages"),
            t.everything,
        ),
        Row(
            "PUT:queues/name",
            _put("/queues/{}", {"arguments": _LIMITED}),
            on=(Queue, Subscription),
            error="409",
        ),
        t.releasing_letters("POST:bindings", _post_binding),
        t.releasing_letters(
            "PUT:exchanges/name",
            _put("/exchanges/{}", {"type": "fanout", "arguments": _ALTERNATE}),
            prepare=_add_source_without_exchange,
        ),
        Row("Transfer", _transfer, needs_space=True),
        Row("Detach", _close_durable_link, t.everything, on=(Durable,)),
        Row("Attach", _attach_to_another_topic, t.everything, on=(Durable,)),
        t.consuming("Flow Disposition Accepted", receivers.Amqp10),
        t.consuming("Rejected", _settling(p.Rejected())),
        t.consuming("Modified", _settling(p.Modified(undeliverable_here=True))),
        t.consuming("Released", _settling(p.RELEASED), removes=t.nothing),
    ],
    {
        t.CONNECTS: """Open Close Begin End SaslMechanisms SaslInit SaslChallenge SaslResponse
            SaslOutcome PUT:auth/tokens""",
        "It is only a part of a frame.": "Error Received Source Target",
        t.ROUTES: "DELETE:exchanges/name DELETE:bindings/segment",
        t.TRANSACTS: "Coordinator Declare Declared Discharge TransactionalState",
    },
    f"(400 |illegal-state).*{t.PROTECTED}",
)


# --- The management API


class _InOwnHost(Queue):
    async def create(self):
        self.namespace = self.name
        self.topic = f"{self.namespace}/{self.name}"
        await http(self, "PUT", f"vhosts/{self.namespace}")
        await super().create()


def _request(route, document=None, removes=t.nothing, *, row=Row, **options):
    """Fills the route's parameters with the queue's name, which `document` may also use."""
    method, template = route.split(":", 1)

    def act(scene):
        vhost = "%2F" if scene.namespace == "default" else scene.namespace
        path = template.replace(":vhost", vhost).replace(":source", _DIRECT)
        body = document(scene) if callable(document) else document
        return http(scene, method, re.sub(r":\w+", scene.name, path), body)

    covers = " ".join((route, *options.pop("keys", ())))
    return Row(covers, act, removes, **options) if row is Row else row(covers, act, **options)


def _policy(definition, scene):
    return {"name": scene.name, "pattern": f"^{scene.name}$", "definition": definition}


def _put_policy(definition, removes=t.nothing, *, root="policies", **options):
    keys = [f"key:{key}" for key in definition]
    route = f"PUT:{root}/:vhost/:name"
    return _request(route, partial(_policy, definition), removes, keys=keys, **options)


def _route_of_source(scene):
    definition = {"dead-letter-exchange": "", "dead-letter-routing-key": scene.name}
    return {"pattern": f"^{scene.neighbours[0]}$", "definition": definition}


def _deleting_a_policy(root):
    async def hide_a_limit(scene):
        path = f"{root}/%2F/{scene.name}"
        await http(scene, "PUT", path, _policy({"max-length": 99}, scene) | {"priority": 1})
        await http(scene, "PUT", f"{path}-hidden", _policy({"max-length": 2}, scene))

    return _request(f"DELETE:{root}/:vhost/:name", None, t.all_but_newest(2), prepare=hide_a_limit)


def _definitions(scene):
    return {"policies": [_policy({"max-length": 2}, scene) | {"vhost": "/"}]}


def _getting(ackmode):
    async def act(scene):
        body = {"count": 2, "ackmode": ackmode, "encoding": "auto"}
        messages = await http(scene, "POST", f"queues/%2F/{scene.name}/get", body)
        scene.taken |= {int(one["payload"]) for one in messages}
        assert len(messages) == (0 if scene.is_paused else 2)

    removes = t.taken if ackmode.endswith("false") else t.nothing
    route = "POST:queues/:vhost/:name/get"
    return Row(route, act, removes, note=ackmode, protection=Protection.ALLOWS)


def _routes_and_keys(clients):
    templates = ManagementApi(clients.http.server, None)._templates
    routes = [f"{method}:{'/'.join(path)}" for path, handlers in templates for method in handlers]
    keys = [f"key:{key}" for key in EFFECTIVE_KEYS]
    return [one for one in routes if not one.startswith("GET")] + keys


def _key(scene):
    return {"routing_key": scene.name}


_releasing = partial(_request, row=t.releasing_letters)
_MESSAGE = {"properties": {}, "payload": "99", "payload_encoding": "string"}

MANAGEMENT = Table(
    "management",
    _routes_and_keys,
    [
        _request("DELETE:queues/:vhost/:name", None, t.everything),
        _request("DELETE:queues/:vhost/:name/contents", None, t.everything),
        _request("DELETE:vhosts/:vhost", None, t.everything, on=(_InOwnHost,)),
        _request("PUT:vhosts/:vhost", {"default_queue_type": "stream"}, on=(_InOwnHost,)),
        _request(
            "PUT:queues/:vhost/:name",
            {"durable": True, "arguments": _LIMITED},
            on=(Queue, Subscription),
            error="400",
        ),
        _request("POST:definitions", _definitions, t.all_but_newest(2)),
        _request("POST:definitions/:vhost", _definitions, t.all_but_newest(2)),
        _releasing("POST:bindings/:vhost/e/:source/q/:queue", _key),
        _releasing("POST:bindings/:vhost/e/:source/e/:exchange", _key, prepare=_add_exchange),
        _releasing(
            "PUT:exchanges/:vhost/:name",
            {"type": "fanout", "arguments": _ALTERNATE},
            prepare=_add_source_without_exchange,
        ),
        _releasing("PUT:policies/:vhost/:name", _route_of_source, prepare=Scene.add_source),
        *map(_getting, ("ack_requeue_false", "reject_requeue_false", "reject_requeue_true")),
        *map(_deleting_a_policy, ("policies", "operator-policies")),
        _put_policy({"max-length": 2}, t.all_but_newest(2), root="operator-policies"),
        _put_policy({"max-length": 2}, t.all_but_newest(2)),
        _put_policy({"max-length-bytes": 2}, t.all_but_newest(2)),
        _put_policy({"max-length": 2, "overflow": "reject-publish"}),
        _put_policy({"message-ttl": LIMIT_MS}),  # As in RabbitMQ, it spares the stored messages.
        _put_policy({"expires": 5_000}, t.everything, **t.EXPIRING),
        _put_policy({"max-age": "4s"}, t.waiting, on=(Topic,)),
        _put_policy({"retention-ms": LIMIT_MS}, t.waiting, on=(Topic,)),
        _put_policy({"retention-bytes": 1 << 20}, t.over_a_mebibyte, on=(LargeTopic,)),
        _put_policy({"dead-letter-exchange": "", "dead-letter-routing-key": "missing"}),
    ],
    {
        t.ACCESS: """PUT:users/:user PUT:permissions/:vhost/:user DELETE:permissions/:vhost/:user
            PUT:topic-permissions/:vhost/:user DELETE:topic-permissions/:vhost/:user
            PUT:vhost-limits/:vhost/:name DELETE:vhost-limits/:vhost/:name""",
        "It is the RPC DeleteUser.": "DELETE:users/:user",
        "It is basic.publish.": "POST:exchanges/:vhost/:name/publish",
        t.CONNECTS: "DELETE:connections/:name DELETE:connections/username/:user",
        t.ROUTES: """DELETE:exchanges/:vhost/:name DELETE:bindings/:vhost/e/:source/q/:queue/:key
            DELETE:bindings/:vhost/e/:source/e/:exchange/:key""",
        "It is always refused.": """PUT:user-limits/:user/:name DELETE:user-limits/:user/:name
            PUT:parameters/:component/:vhost/:name DELETE:parameters/:component/:vhost/:name""",
        "It is a field of PolicySettings, which has a row.": """key:delivery-limit key:protected
            key:consumer-timeout key:delayed-retry-min key:delayed-retry-max key:delayed-retry-type
            key:target-group-size key:local-retention-ms key:local-retention-bytes key:paused
            key:paused-until-ms key:rate-limit key:rate-period-ms key:alternate-exchange
            key:placement key:dead-letter-strategy""",
    },
    f"400 .*{t.PROTECTED}",
)
