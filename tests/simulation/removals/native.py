"""Has the rows of quorumq's own RPCs, over gRPC and over HTTP."""

from dataclasses import replace
from functools import partial

from node.protocols.http.administration import unary_methods
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2
from tests.simulation.matrix import receivers
from tests.simulation.removals import scenes
from tests.simulation.removals import table as t
from tests.simulation.removals.rpcs import confirm, http, over_grpc, over_http
from tests.simulation.removals.scenes import (
    FullQueue,
    Queue,
    Stream,
    Subscription,
    Topic,
    UnroutedQueue,
)
from tests.simulation.removals.table import Protection, Refused, Row, Table

_QUERIES = ("Get", "List", "Describe", "Browse", "Summarize", "Trace", "Preview", "WhoAmI", "Read")
_QUEUE = admin.SUBSCRIPTION_KIND_QUEUE
_QUEUES = (Queue, Subscription)


def _named(scene):
    return {"name": scene.name}


def _forced(scene):
    return {"name": scene.name, "force": True}


def _subscription_named(scene):
    return {"topic": scene.topic, "name": scene.subscription}


def _addressed(**fields):
    return lambda scene: scene.address | fields


def _removal(send, rpc, fields, removes, *, count="", **options):
    """`count` is the field of the response that has the number of removed messages."""

    async def act(scene):
        response = await confirm(send, scene, rpc, **fields(scene))
        if count:
            scene.announced["response"] = getattr(response, count)

    return Row(rpc, act, removes, **options)


def _removals(send):
    row = partial(_removal, send)
    first_three = partial(t.only, 0, 1, 2)

    def cut(scene, offset=3):
        return {"topic": scene.topic, "before": [{"partition": 0, "offset": offset}]}

    purge = partial(row, "Purge", removes=t.backlog, count="purged_records")
    cancel = partial(
        Row, "CancelRecords", partial(_cancel, send), t.only(3, 4), protection=Protection.ALLOWS
    )
    return [
        row("DeleteQueue", _named, t.everything, count="deleted_messages"),
        row("DeleteQueue", _forced, t.everything, note="force", on=(Queue, scenes.StreamQueue)),
        row("PurgeQueue", _forced, t.backlog, note="force"),
        row("PurgeQueue", _named, t.backlog, count="purged_messages"),
        row("DeleteTopic", _named, t.everything, on=(Queue, Topic)),
        row("DeleteRecords", cut, first_three(), count="deleted_records", on=(Queue, Topic)),
        row("DeleteRecords", cut, first_three(), count="deleted_records", on=(UnroutedQueue,)),
        row("DeleteRecords", partial(cut, offset=1), t.only(0), note="one", on=(UnroutedQueue,)),
        row("DeleteSubscription", _subscription_named, t.everything, on=(*_QUEUES, Stream)),
        purge(_addressed(), on=(*_QUEUES, Stream)),
        purge(_addressed(keep_sessions=True), note="keep_sessions"),
        row(
            "Seek",
            _addressed(start={"offset": 3}),
            first_three(among=t.backlog),
            on=(Queue, Stream),
        ),
        row("Seek", _addressed(start={"earliest": {}}), t.nothing, note="backward"),
        Row("Seek", partial(_seek_to_latest, send), t.backlog, note="latest", on=(Queue, Stream)),
        row(
            "CancelRecords",
            _addressed(waiting_dead_letters=True),
            t.kept,
            count="discarded_dead_letters",
            note="dead letters",
            protection=Protection.ALWAYS_REFUSES,
        ),
        cancel(),
        cancel(note="stream", on=(Stream,)),
    ]


async def _seek_to_latest(send, scene):
    """Unlike other seeks, it is its own consent."""
    await send(scene, "Seek", **scene.address, start={"latest": {}})


async def _cancel(send, scene):
    records = [{"offset": 3}, {"offset": 4}]
    response = await send(scene, "CancelRecords", **scene.address, records=records)
    outcomes = [one.outcome for one in response.results]
    scene.announced["response"] = outcomes.count(messaging_pb2.SETTLEMENT_OUTCOME_SETTLED)


async def _finish(scene, response):
    operation = await scene.finish(response.operation)
    if operation.state != admin.OPERATION_STATE_SUCCEEDED:
        raise Refused(operation.error.message)
    return operation.steps_done


def _redrives(send):
    async def discard(selector, scene):
        fields = {"dead_letter_topic": scene.topic, selector: scene.subscription, "discard": True}
        response = await confirm(send, scene, "Redrive", **fields)
        scene.announced["operation"] = await _finish(scene, response)

    async def start(scene, source, destination, selector, **fields):
        fields |= {"dead_letter_topic": source, selector: "queue"}
        if destination:
            fields |= {"destination_topic": destination, "destination_subscription": "queue"}
        return await send(scene, "Redrive", **fields)

    async def give_back(scene):
        await _finish(scene, await start(scene, scene.topic, "", "kept_by"))

    async def move_out(scene, **fields):
        await _finish(scene, await start(scene, scene.topic, *scene.neighbours, **fields))

    async def move_in(scene, **fields):
        await _finish(scene, await start(scene, *scene.neighbours, scene.topic, **fields))

    async def cancel_move(scene):
        slowly = {"records_per_s_max": 1, **_BACKLOG}
        response = await start(scene, scene.topic, *scene.neighbours, **slowly)
        await scenes.moment()
        await send(scene, "CancelOperation", operation_id=response.operation.operation_id)

    async def replace_body(scene):
        selection = {"dead_letter_topic": scene.topic, "records": [{"offset": 3}]}
        change = {"selection": selection, "value": b"3 ", **_BACKLOG}
        await _finish(scene, await start(scene, "", scene.topic, **change))

    move = partial(Row, "Redrive", needs_space=True)
    out = partial(move, prepare=lambda scene: scene.add_neighbour("target"))
    into = partial(move, on=(FullQueue,), error="repeat when it has room")
    always = Protection.ALWAYS_REFUSES
    return [
        Row(
            "Redrive",
            partial(discard, "kept_by"),
            t.kept,
            note="discard kept",
            protection=always,
            error="RECORD_NOT_FOUND",
        ),
        Row("Redrive", partial(discard, "subscription"), t.backlog, note="discard unsettled"),
        move(give_back, note="kept"),
        into(give_back, note="kept"),
        move(replace_body, note="replace"),
        out(partial(move_out, **_LETTERS), note="letters out"),
        out(partial(move_out, **_BACKLOG), note="backlog out"),
        replace(out(cancel_move), covers="CancelOperation"),
        into(partial(move_in, **_LETTERS), note="letters in", prepare=scenes.Scene.add_source),
        into(partial(move_in, **_BACKLOG), note="backlog in", prepare=_add_waiting_source),
    ]


_LETTERS = {"selector": "kept_by"}
_BACKLOG = {"selector": "subscription", "moves_backlog": True}
_add_waiting_source = partial(scenes.Scene.add_source, keeps_letters=False)


def _creations(send):
    def create(rpc, fields, removes=t.nothing, **options):
        return Row(rpc, lambda scene: send(scene, rpc, **fields(scene)), removes, **options)

    def subscription(kind, start=None, **config):
        fields = {"name": "late", "config": {"kind": kind, **config}, "start": start}
        return lambda scene: {"topic": scene.topic, **fields}

    def queue(suffix="", **config):
        return lambda scene: {"name": scene.name + suffix, "config": {"durable": True, **config}}

    def stricter_topic(scene):
        return {"name": scene.topic, "config": {"retention_ms": scenes.LIMIT_MS}}

    def stricter_subscription(scene):
        return _subscription_named(scene) | {"config": {"kind": _QUEUE, "subject_filter": "odd"}}

    def message(scene):
        return {"records": [{"subject": scene.name, "value": b"99"}]}

    again = partial(create, note="again", error="ALREADY_EXISTS")
    first = partial(create, on=(scenes.WaitingTopic,))
    return [
        again("CreateTopic", stricter_topic, on=(Queue, Topic)),
        again("CreateSubscription", stricter_subscription, on=_QUEUES),
        again("DeclareQueue", queue(length_max=2), on=_QUEUES),
        again("DeclareQueue", queue("::queue", length_max=2), on=(Subscription,), note="named"),
        first("CreateSubscription", subscription(_QUEUE)),
        first("CreateSubscription", subscription(admin.SUBSCRIPTION_KIND_STREAM), note="stream"),
        first("CreateSubscription", subscription(_QUEUE, {"latest": {}}), t.everything, note="end"),
        first(
            "CreateSubscription",
            subscription(_QUEUE, subject_filter="none"),
            t.everything,
            note="filter",
        ),
        first("DeclareQueue", queue()),
        first("DeclareQueue", queue(message_ttl_ms=scenes.LIMIT_MS), t.everything, note="TTL"),
        create("Publish", message, needs_space=True),
    ]


def _routes(send):
    async def bind(scene):
        binding = {"source": "amq.direct", "queue": scene.name, "routing_key": scene.name}
        await send(scene, "Bind", bindings=[binding])

    async def declare_exchange(scene):
        config = {"type": "EXCHANGE_TYPE_FANOUT", "alternate_exchange": "amq.direct"}
        await send(scene, "DeclareExchange", name=scene.name, config=config)

    async def prepare_exchange(scene):
        await scene.add_source(dead_letter_exchange=scene.name, dead_letter_routing_key=scene.name)
        await bind(scene)

    return [
        t.releasing_letters("Bind", bind),
        t.releasing_letters("DeclareExchange", declare_exchange, prepare=prepare_exchange),
    ]


def _leases(send):
    async def take_back(rpc, scene):
        await over_grpc(scene, "Pull", **scene.address, session_id="s", request_id="1")
        await send(scene, rpc, **scene.address, session_id="s")

    return [
        Row(rpc, partial(take_back, rpc), error="no session")
        for rpc in ("ReleaseLeases", "KickSession")
    ]


def _rows(send):
    return [
        row for rows in (_removals, _redrives, _creations, _routes, _leases) for row in rows(send)
    ]


class _Settling(receivers.Receiver):
    outcome = "ack"

    async def _take(self, count):
        pulled = await self.queue.native.pull(self.queue.topic, self.queue.subscription, count)
        return [(one.record.value, one.receipt) for one in pulled]

    async def _acknowledge(self, receipt):
        await self.queue.native.settle([receipt], self.outcome)


class _GivingUp(_Settling):
    outcome = "dead_letter"


class _Discarding(_Settling):
    outcome = "discard"


class _Streaming(receivers.Receiver):
    async def _open(self):
        self.consumer = self.queue.native.consumer(self.queue.topic, self.queue.subscription)
        await self.consumer.__aenter__()

    async def _take(self, count):
        records = [] if self.queue.is_paused else [await anext(self.consumer) for _ in range(count)]
        return [(one.value, one) for one in records]

    async def _acknowledge(self, record):
        record.ack()

    async def _close(self):
        await self.consumer.close()


class _OverHttp(receivers.Receiver):
    async def _take(self, count):
        path = f"v1/topics/{self.queue.topic}/subscriptions/{self.queue.subscription}/pull"
        answer = await http(self.queue, "POST", path, {"max_records": count})
        return [(one["value"], one["receipt"]) for one in answer["records"]]

    async def _acknowledge(self, receipt):
        await http(self.queue, "POST", "v1/settle", {"receipts": [receipt], "action": "ack"})


def _commit(scene):
    return over_grpc(scene, "Commit", **scene.address, positions=[{"position": 3}])


def _produce(scene):
    batch = {"record_count": 1, "records": {"records": [{"value": b"99"}]}}
    return over_grpc(scene, "Produce", topic=scene.topic, partition=0, batch=batch)


def _produce_over_http(scene):
    return http(scene, "POST", f"v1/topics/{scene.topic}/records", {"records": [{"value": "99"}]})


def _rpcs(_clients):
    messaging = messaging_pb2.DESCRIPTOR.services_by_name["MessagingService"]
    names = {method.name for _, method in unary_methods()} | set(messaging.methods_by_name)
    return [name for name in names if not name.startswith(_QUERIES)]


def _endpoints(clients):
    """Returns those that are neither an RPC nor part of RabbitMQ's management API."""
    rpcs = {f"/{group}/{method.name}" for group, method in unary_methods()}
    routes = clients.http.server._runner.app.router.routes()
    posted = [one.resource.canonical for one in routes if one.method not in ("GET", "HEAD", "*")]
    return {path.removeprefix("/api/v1") for path in posted} - rpcs


GRPC = Table(
    "grpc",
    _rpcs,
    [
        *_rows(over_grpc),
        t.consuming("Pull Ack", _Settling),
        t.consuming("Ack", _GivingUp, removes=t.nothing, note="dead_letter"),
        t.consuming("Ack", _Discarding, note="discard"),
        t.consuming("Consume", _Streaming),
        Row("Commit", _commit, t.only(0, 1, 2), on=(Stream,), protection=Protection.ALLOWS),
        Row("Produce", _produce, needs_space=True),
    ],
    {
        "The tables of settings, Kafka and MQTT have its rows.": """AlterTopic AlterSubscription
            SetPolicy DeletePolicy DeleteConsumerGroup DeleteMqttSession DeleteRetainedMessages
            SetMqttMapping DeleteMqttMapping""",
        t.ACCESS: """CreateUser AlterUser CreateToken RevokeToken GrantAccess RevokeAccess
            SetQuota""",
        "It deletes only the user's MQTT sessions, which are never protected.": "DeleteUser",
        "It carries the requests of Produce.": "ProduceStream",
        t.CONNECTS: "CloseConnection OpenProducer",
        t.ROUTES: "Unbind DeleteExchange CreateSchedule CancelSchedule",
        t.TRANSACTS: "OpenTransactionalProducer Transact AbortTransaction",
        "It moves replicas or leaders with all their records.": """AddNode DrainNode RemoveNode
            MoveReplica TransferLeader SetTransferLimit OwnRemoteStore""",
        "Its records are lost or set aside already.": "RecoverPartition DeleteSetAside",
        "It needs a second site; see tests/simulation/mirrors.": """CreateMirror AlterMirror
            PromoteMirror DeleteMirror""",
    },
    f"OPERATION_CONFLICT.*{t.PROTECTED}",
)

HTTP = Table(
    "http",
    _endpoints,
    [
        t.consuming("/topics/{topic}/subscriptions/{name}/pull /settle", _OverHttp),
        Row("/topics/{topic}/records", _produce_over_http, needs_space=True),
        # An RPC has the same handler over HTTP, so these show that its errors and consents arrive.
        *(replace(row, covers="", note=f"{row.covers} {row.note}") for row in _removals(over_http)),
    ],
    {
        t.ACCESS: "/session /session/oidc /session/oidc/callback",
        "It is the management API's publish, with more properties.": "/console/publish",
        "It makes RPCs that have rows; see tests/simulation/previews.": "/console/definitions",
    },
    f"409 .*{t.PROTECTED}",
)
