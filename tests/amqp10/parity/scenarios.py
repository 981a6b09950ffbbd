"""Lists the steps that both brokers run. `Probe` has a method for each kind."""

import random
from urllib.parse import quote, unquote

from node.protocols.amqp10 import performatives as p
from node.protocols.amqp10.codec import Described, Int, Symbol
from node.protocols.amqp10.filters import NO_LOCAL
from tests.simulation.amqp10.management import DIRECT_REPLIES

QUEUES = ("q", "r%2F%20%C3%A9", "dead")
EXCHANGES = ("direct", "topic", "fanout", "headers")  # Each is named after its type.
QUORUM = {"x-queue-type": "quorum"}
TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
NOTE = {"x-opt-why": "late"}
DISCARDED = p.Modified(delivery_failed=True, undeliverable_here=True, message_annotations=NOTE)
NO_MATCH = Described(Symbol("amqp:sql-filter"), "n = 1")
Q = "/queues/q"
# RabbitMQ accepts and ignores these on a queue. Most are ActiveMQ's.
IGNORED_ANNOTATIONS = (
    {"x-opt-delivery-period": 60_000, "x-opt-delivery-repeat": Int(2)},
    {"x-opt-delivery-cron": "0 * * * *"},
    {"x-opt-delivery-delay": "soon"},
)
IGNORED_OF_SOURCES = (
    {"capabilities": ("shared", "global")},
    {"filter": {"no-local": Described(NO_LOCAL[0], [])}},
    {"filter": {"sql-filter": NO_MATCH}},
    {"durable": 2, "expiry_policy": "never"},
)
IGNORED_OF_LINKS = (
    {"priority": "high"},
    {"rabbitmq:priority": "high"},
    {"rabbitmq:consumer-timeout": -1},
)
POSTPONED = p.Modified(message_annotations={"x-opt-delivery-time": 2**42})


def declare(queue, arguments=None, **flags):
    return "call", "PUT", f"/queues/{queue}", {"arguments": arguments or {}, **flags}


def bind(exchange, destination, key="", arguments=None, kind="queue"):
    ends = {"source": exchange, f"destination_{kind}": unquote(destination)}
    return "call", "POST", "/bindings", {**ends, "binding_key": key, "arguments": arguments or {}}


def random_steps(seed, count):
    draw = random.Random(seed)
    limits = ({}, {"x-max-length": Int(3)})
    settings = {QUEUES[0]: TO_DEAD, QUEUES[1]: draw.choice(limits), "dead": {}}
    outcomes = (p.ACCEPTED, p.RELEASED, p.Rejected(), p.DELIVERY_FAILED, POSTPONED, None)
    yield from (declare(queue, settings[queue]) for queue in QUEUES)
    yield from (("call", "PUT", f"/exchanges/{one}", {"type": one}) for one in EXCHANGES)
    for number in range(count):
        queue = draw.choice(QUEUES)
        exchange = draw.choice(EXCHANGES)
        key = draw.choice(("", "a.b", "a.*"))
        headers = draw.choice(({}, {"n": Int(1)}, {"n": "one"}))
        address = draw.choice((f"/queues/{queue}", f"/exchanges/{exchange}/{quote(key)}"))
        body = draw.choice((b"%d" % number, str(number), [number, Symbol("s")]))
        parts = {"application": headers, "message_id": str(number)}
        parts["annotations"] = draw.choice(({}, {}, *IGNORED_ANNOTATIONS))
        source = p.Source(address=f"/queues/{queue}", **draw.choice(({}, *IGNORED_OF_SOURCES)))
        query = f"src={exchange}&dstq={queue}&key={quote(key)}"
        weighted = (
            (8, ("send", address, body, parts)),
            (5, ("send", None, body, {**parts, "to": address})),
            (7, ("receive", source, draw.choices(outcomes, k=draw.randint(1, 4)))),
            (6, bind(exchange, queue, key, headers)),
            (1, bind(exchange, draw.choice(EXCHANGES), key, kind="exchange")),
            (2, ("call", "GET", f"/bindings?{query}")),
            (2, ("unbind", query)),
            (3, declare(queue, settings[queue])),
            (2, ("call", "PUT", f"/exchanges/{exchange}", {"type": exchange})),
            (1, ("call", "DELETE", f"/queues/{queue}/messages")),
            (0.5, ("call", "DELETE", f"/queues/{draw.choice(QUEUES[:2])}")),
            (0.5, ("call", "DELETE", f"/exchanges/{exchange}")),
        )
        weights, steps = zip(*weighted, strict=True)
        yield draw.choices(steps, weights)[0]


SCENARIOS = {
    "refused declarations": [
        *(declare(name) for name in ("", "amq.q", "a%0Ab", "q")),
        declare("q", {"x-max-length": 1}),
        declare("q", exclusive=True),
        declare("q", other=True),
        declare("dead", {"x-message-ttl": -1}),
        *(
            ("call", "PUT", f"/exchanges/{name}", {})
            for name in ("", "amq.x", "amq.direct", "topic")
        ),
        *(("call", "PUT", "/exchanges/topic", {"type": kind}) for kind in ("topic", "other")),
        *(("call", "DELETE", f"/exchanges/{name}") for name in ("", "amq.direct", "missing")),
        *(bind(*ends) for ends in (("", "q"), ("missing", "q"), ("topic", "missing"))),
        ("call", "DELETE", "/bindings/src=missing;dstq=q;key=;args="),
        ("call", "DELETE", "/bindings/other"),
        ("call", "DELETE", "/queues/missing/messages"),
    ],
    "refused links": [
        ("call", "PUT", "/exchanges/direct", {"internal": True}),
        *(("send", f"/exchanges/{rest}") for rest in ("", "amq.default/q", "a/b/c", "x", "direct")),
        *(("send", address) for address in (Q, "/queues/", "/queues/%zz", "/management", None)),
        *(("send", None, b"", {"to": to}) for to in (Q, "/exchanges/x", "/exchanges/a/b/c")),
        *(("receive", address) for address in (Q, "/exchanges/amq.topic/a")),
        ("send", "/exchanges/amq.topic", b"", {"user_id": b"other"}),
        ("call", "PUT", "/exchanges/topic", {}),
        ("send", "/exchanges/topic", b"", {}, "/exchanges/topic"),
    ],
    "links with one name": [declare("q"), ("namesakes", Q)],
    "a full queue": [
        declare("q", {"x-max-length": 1, "x-overflow": "reject-publish"}),
        *[("send", Q)] * 2,
    ],
    "further routing keys": [
        declare("q"),
        declare("dead"),
        ("send", Q, b"", {"annotations": {"x-cc": ["dead"]}}),
        ("receive", "/queues/dead"),
    ],
    "delivery counts": [
        declare("q", QUORUM),
        ("send", Q),
        *(
            ("receive", Q, [outcome], ["delivery_count", "first_acquirer", "x-delivery-count"])
            for outcome in (p.RELEASED, p.Modified(), p.DELIVERY_FAILED, p.ACCEPTED)
        ),
    ],
    "delivery counts in a retry loop": [
        declare("q", QUORUM | TO_DEAD),
        declare("dead", TO_DEAD | {"x-dead-letter-routing-key": "q"}),
        ("send", Q),
        *[
            ("receive", address, [outcome], ["delivery_count", "x-delivery-count"])
            for address, outcome in (
                *((Q, p.DELIVERY_FAILED), (Q, p.RELEASED), (Q, p.Rejected())),
                *(("/queues/dead", p.Rejected()), (Q, DISCARDED), ("/queues/dead", p.Rejected())),
            )
        ]
        * 2,
    ],
    "releases up to the delivery limit": [
        declare("q", QUORUM | TO_DEAD | {"x-delivery-limit": 1}),
        declare("dead"),
        ("send", Q),
        *[("receive", Q, [p.RELEASED], ["x-delivery-count"])] * 3,
        *[("receive", "/queues/dead", [p.RELEASED], ["x-delivery-count", "delivery_count"])] * 2,
    ],
    "what a headers exchange matches": [
        declare("q"),
        bind("amq.headers", "q", "", {"x-match": "any-with-x", "subject": "a", "x-zone": "a"}),
        bind("amq.headers", "q", "", {"x-match": "any", "x-area": "a", "message-id": "a"}),
        *(
            ("send", "/exchanges/amq.headers", b"", parts)
            for parts in (
                {"subject": "a", "message_id": "a"},
                {"application": {"subject": "a"}},
                {"annotations": {"x-zone": "a"}},
                {"annotations": {"x-zone": Symbol("a")}},
                {"annotations": {"x-area": "a"}},
            )
        ),
    ],
    "what it matches in a dead letter": [
        declare("q", QUORUM | {"x-dead-letter-exchange": "amq.headers"}),
        declare("dead"),
        bind(
            "amq.headers",
            "dead",
            "",
            {"x-match": "all-with-x", "x-last-death-queue": "q", "x-why": "a", "subject": "a"},
        ),
        ("send", Q, b"", {"subject": "a"}),
        ("send", Q, b"", {"application": {"subject": "a"}}),
        (
            "receive",
            Q,
            [p.Modified(undeliverable_here=True, message_annotations={"x-why": "a"})] * 2,
        ),
        ("receive", "/queues/dead", [p.ACCEPTED] * 2, ["bare", "x-why"]),
    ],
    "fields without an effect on a queue": [
        declare("q"),
        ("send", Q, b"", {"absolute_expiry_time": 1}),
        *(("send", Q, b"", {"annotations": one}) for one in IGNORED_ANNOTATIONS),
        *(("receive", p.Source(address=Q, **one), [POSTPONED]) for one in IGNORED_OF_SOURCES),
        *(("receive", Q, [p.ACCEPTED], ["bare"], one) for one in IGNORED_OF_LINKS),
    ],
    "phrases that clients look for": [
        ("phrases", *bind("amq.topic", "q")[1:]),
        ("phrases", *bind("missing", "q")[1:]),
        declare("q"),
        ("phrases", *bind("missing", "q")[1:]),
        ("phrases", *declare("q", exclusive=True)[1:]),
        ("phrases", *declare("q", {"x-max-length": 1})[1:]),
    ],
    "annotated dead letters": [
        declare("q", QUORUM | TO_DEAD),
        declare("dead"),
        ("send", Q, b"", {"annotations": {"x-opt-why": "new"}}),
        ("receive", Q, [DISCARDED]),
        (
            "receive",
            "/queues/dead",
            [None],
            ["bare", *NOTE, "x-first-death-queue", "x-last-death-reason"],
        ),
    ],
    "temporary queues": [
        declare("q", exclusive=True, durable=False),
        declare("dead", auto_delete=True),
        ("receive", "/queues/dead"),
        ("reply", DIRECT_REPLIES),
        ("reply", p.Source(dynamic=True, capabilities=("temporary-queue",))),
    ],
    "old addresses": [
        declare("q"),
        bind("amq.topic", "q", "a.*"),
        ("send", "/amq/queue/q"),
        ("send", "/exchange/amq.topic/a.b"),
        ("send", "/exchange/amq.topic", b"", {"subject": "a.c"}),
        ("receive", "/amq/queue/q", [p.ACCEPTED] * 4),
    ],
}


def _after(outcome, field, arguments=QUORUM):
    steps = [declare("q", arguments), ("send", Q), ("receive", Q, [outcome])]
    return [*steps, ("receive", Q, [p.ACCEPTED], [field])]


# Each statement of the manual has steps, and the last one's result on RabbitMQ and on quorumq.
DIFFERENCES = {
    "unsettled when their link detaches count as failed": (
        _after(None, "delivery_count"),
        [[0]],
        [[1]],
    ),
    "A requeued message does not keep the annotations": (
        _after(p.Modified(message_annotations=NOTE), *NOTE),
        [["late"]],
        [[None]],
    ),
    "Classic queues count failed deliveries too": (
        _after(p.DELIVERY_FAILED, "delivery_count", {}),
        [[0]],
        [[1]],
    ),
    "`/topic/KEY` is refused": ([("send", "/topic/a")], "released", ("link", "amqp:invalid-field")),
    "A dynamic source needs no capability": (
        [("receive", p.Source(dynamic=True))],
        ("link", "amqp:not-implemented"),
        [],
    ),
}
