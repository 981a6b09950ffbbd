"""Lists the requests with which the Messaging Topology Operator and rabbit-hole, its client
library, create, read and delete each kind of resource.

The Go library sends every field of a structure, writes tags as one text, and ends some paths with
a slash. It takes 404 for a successful deletion, so each one is read back.
"""

from base64 import b64encode
from typing import NamedTuple
from urllib.parse import quote

from node.api.auth.imported_hashes import SaltedHash

PASSWORD = "only-for-this-test"
ALL = {"configure": ".*", "write": ".*", "read": ".*"}
_KEYS = ("", "a.b", "a.#", "*.b", "#", "a/b", "A:b", "a b", "a~b", "ä", "a&b=c", "a+b", "a%20b")
_HOST = {"description": "", "tags": "", "tracing": False}


class Request(NamedTuple):
    """`fields` are those of the response to compare, besides its status."""

    method: str
    path: str
    body: dict | None = None
    fields: tuple[str, ...] = ()


def escaped(text):
    """Escapes what Go's url.PathEscape does."""
    return quote(text, safe="$&+=:@")


def get(path, fields=""):
    return Request("GET", path, fields=tuple(fields.split()))


def hashed_user(salt, tags=""):
    digest = SaltedHash.of(PASSWORD, "sha512", salt).digest
    hashed = {"password_hash": b64encode(salt + digest).decode()}
    return {
        "name": "",
        "tags": tags,
        "hashing_algorithm": "rabbit_password_hashing_sha512",
        **hashed,
    }


def _lifecycle(path, bodies, reading, query=""):
    """The operator repeats every request when it reconciles again."""
    yield reading
    for body in bodies:
        yield from [Request("PUT", path, body), reading] * 2
    yield from [Request("DELETE", path + query), reading] * 2


def _vhosts():
    changed = _HOST | {"tags": "eu,test", "default_queue_type": "quorum"}
    for name in ("other", escaped("/eu shop")):
        reading = get(f"vhosts/{name}", "name description tags tracing default_queue_type")
        yield from _lifecycle(reading.path, [_HOST, changed], reading)
    limits = get("vhost-limits/shop", "vhost value")
    for name in ("max-connections", "max-queues"):
        yield from _lifecycle(f"{limits.path}/{name}", [{"value": 9}, {"value": 0}], limits)


def _users():
    bodies = [
        hashed_user(b"1234"),
        hashed_user(b"5678", "management,policymaker,monitoring"),
        {"name": "", "tags": "administrator", "password": PASSWORD},
        {"name": "", "tags": "", "password_hash": ""},
        {"name": "", "tags": "", "hashing_algorithm": "rabbit_password_hashing_sha512"},
    ]
    # The operator generates names in URL-safe base64.
    for name in ("-Zx_3", "_a-9", "ada@example.com"):
        yield from _lifecycle(f"users/{name}", bodies, get(f"users/{name}", "name tags"))
        bodies = bodies[:1]
    yield get("user-limits/app", "value")
    yield Request("DELETE", "connections/username/app")


def _permissions():
    reading = get("permissions/shop/app", "user vhost configure write read")
    narrower = {"configure": "", "write": "^orders$", "read": r"^(jobs|mail\..*)$"}
    yield from _lifecycle(reading.path, [ALL, narrower, dict.fromkeys(ALL, "")], reading)
    yield get("users/app/permissions", "vhost")
    any_key = {"exchange": "amq.topic", "write": ".*", "read": ".*"}
    for place in ("shop/missing", "missing/app", "shop/app"):
        yield Request("PUT", f"permissions/{place}", ALL)
        yield Request("PUT", f"topic-permissions/{place}", any_key)


def _queues():
    for kind, arguments, query in (
        ("", {"x-max-length": 9, "x-queue-mode": "lazy"}, "?if-empty=true&if-unused=true"),
        ("classic", {"x-max-priority": 5}, "?"),
        ("quorum", {"x-quorum-initial-group-size": 1, "x-delivery-limit": -1}, "?"),
        ("stream", {"x-max-age": "7D", "x-initial-cluster-size": 1}, "?"),
    ):
        path = f"queues/shop/{escaped(f'Shop:a+b/{kind} #')}"
        typed = arguments | ({"x-queue-type": kind} if kind else {})
        body = {"type": kind, "durable": True, "arguments": typed}
        reading = get(f"{path}?disable_stats=true", "name vhost type durable auto_delete arguments")
        yield from _lifecycle(path, [body, body | {"durable": False}], reading, query)
    yield from (Request("DELETE", f"queues/shop/{name}/contents") for name in ("q", "missing"))


def _exchanges():
    path = f"exchanges/shop/{escaped('Shop:a+b/c #')}"
    reading = get(path, "name vhost type durable auto_delete internal arguments")
    for body in (
        {"type": "direct", "durable": True, "arguments": {"x-super-stream": True}},
        {"type": "topic", "durable": False, "auto_delete": True},
    ):
        yield from _lifecycle(path, [body, body | {"type": "fanout"}], reading)
    message = {"routing_key": "k", "payload": "m", "payload_encoding": "string", "properties": {}}
    yield Request("POST", "exchanges/shop/amq.direct/publish", message, ("routed",))


def _bindings():
    fields = "source vhost destination destination_type routing_key arguments properties_key"
    for destination in ("q/q", "e/amq.fanout", "q/missing"):
        path = f"bindings/shop/e/amq.topic/{destination}"
        for key in _KEYS:
            yield from [Request("POST", path, {"routing_key": key, "arguments": {}})] * 2
            yield get(path, fields)
            yield Request("DELETE", f"{path}/{escaped(key.replace('~', '%7E') or '~')}")
        yield get(path, fields)
    yield get("queues/shop/q/bindings", fields)
    yield get("exchanges/shop/amq.topic/bindings/source", fields)


def _policies():
    for root in ("policies", "operator-policies"):
        reading = get(f"{root}/shop/a%20b", "name vhost pattern apply-to priority definition")
        common = {"vhost": "shop", "name": "a b", "pattern": "^a", "priority": 0}
        bodies = [
            common | {"apply-to": target, "definition": definition}
            for target in ("queues", "quorum_queues", "all", "")
            for definition in ({"max-length": 9}, {})
        ]
        yield from _lifecycle(reading.path, bodies, reading)


def _lists():
    yield from map(get, ("overview", "whoami", "cluster-name/", "nodes", "feature-flags"))
    yield from map(get, ("users/", "permissions/", "topic-permissions/", "bindings/", "vhosts"))
    yield from map(get, ("connections", "channels", "consumers", "global-parameters"))
    yield from map(get, ("definitions/shop", "vhosts/shop/channels", "queues/shop?page=1"))
    for component in ("shovel", "federation-upstream"):
        yield Request("DELETE", f"parameters/{component}/shop/missing")


SET_UP = [
    Request("PUT", "vhosts/shop", _HOST),
    Request("PUT", "users/app", hashed_user(b"salt")),
    Request("PUT", "queues/shop/q", {"type": "", "durable": True}),
]
REQUESTS = {
    kind.__name__.lstrip("_"): list(kind())
    for kind in (_vhosts, _users, _permissions, _queues, _exchanges, _bindings, _policies, _lists)
}
# RabbitMQ accepts these. Each key is a quotation from docs/protocols/rabbitmq-management.md.
REFUSED = {
    "`tracing`": Request("PUT", "vhosts/traced", _HOST | {"tracing": True}),
    "The tag `impersonator`": Request("PUT", "users/new", hashed_user(b"salt", "impersonator")),
    "limits of users": Request("PUT", "user-limits/app/max-channels", {"value": 99}),
    "Any other is refused": Request(
        "PUT", "topic-permissions/shop/app", {"exchange": "x", "write": "^a", "read": ""}
    ),
    "`configure` on more than": Request("PUT", "permissions/shop/app", ALL | {"read": ""}),
    "A pattern other than": Request("PUT", "permissions/shop/app", dict.fromkeys(ALL, "a$")),
    "`parameters` can be read": Request("DELETE", "parameters/vhost-limits/shop/limits"),
}
