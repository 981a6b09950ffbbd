"""Tests users and permissions."""

import asyncio
from base64 import b64encode

import pytest

from node.api.auth.imported_hashes import SaltedHash
from tests.simulation.amqp.client import closes
from tests.simulation.api.secured import Secured
from tests.simulation.management.harness import ADA, ALL, NOTHING, PASSWORD, with_shop

longer = pytest.mark.longer

PERMISSION = "permissions/shop/ada"
PLACE = {"user": "ada", "vhost": "shop"}
ORDERS = dict.fromkeys(ALL, r"^(orders|mail\..*)$")


def rights_of(cluster, user="ada"):
    rules = (row.rule for row in cluster.nodes[1].broker.catalog.acls_of(user))
    return {f"{rule.action.name.lower()} {rule.topic or 'cluster'}" for rule in rules}


@with_shop
async def test_terraform_applies_reads_changes_and_destroys(cluster, api):
    resources = {
        "vhosts/shop": {"description": "Läden", "tags": ["eu"], "tracing": False},
        "users/ada": {"tags": ["team", "monitoring", "management"]},
        PERMISSION: ALL,
    }
    for path, given in resources.items():
        await api.put(path, **given, password=PASSWORD)
        assert given.items() <= (await api.get(path)).items()
    channel = await cluster.channel(**ADA)
    await channel.declare("other", durable=True)

    await api.put("users/ada", password=PASSWORD, tags=None)
    assert await api.status("PUT", PERMISSION, ORDERS) == 204
    for path in ("permissions", "users/ada/permissions", "vhosts/shop/permissions"):
        assert await api.get(path) == [PLACE | ORDERS]
    assert rights_of(cluster) == {"admin shop/orders", "admin shop/mail.**"}
    for name in ("orders", "mail.out", "mail.out:eu"):
        await channel.declare(name, durable=True)
    assert await api.of("ada").status("PUT", "queues/shop/mail:out", {}) == 403
    with closes("channel", 403):
        await channel.get("other")

    for path in reversed(resources):
        assert [await api.status(m, path) for m in ("DELETE", "DELETE", "GET")] == [204, 404, 404]


@longer
@with_shop
async def test_what_cannot_be_expressed_is_refused_and_changes_nothing(cluster, api):
    await api.add_ada(**ORDERS)
    await api.put("users/boss", tags="administrator")
    await api.put("permissions/shop/boss", **ALL)
    catalog = cluster.nodes[1].broker.catalog
    before = dict(catalog.users), dict(catalog.acls)
    for path, document, cause in (
        (PERMISSION, ALL | {"read": "^(?!secret).*"}, "not a list of names and prefixes"),
        (PERMISSION, ALL | {"read": ""}, "would also allow"),
        (PERMISSION, NOTHING | {"write": r"^amq\.default$"}, "default exchange"),
        (PERMISSION, {"read": ".*"}, "configure: is required"),
        (PERMISSION, ALL | {"read": 1}, "must be a string"),
        (PERMISSION, ALL | {"read": "^a$|" * 300}, "more than 1024"),
        ("permissions/default/ada", ALL, "another name of '/'"),
        ("permissions/none/ada", ALL, "vhost_or_user_not_found"),
        ("permissions/shop/*", ALL, "vhost_or_user_not_found"),
        ("permissions/shop/boss", ORDERS, "wider rights"),
        ("users/ada", {"tags": "administrator"}, "wider rights"),
        ("topic-permissions/shop/ada", {"exchange": "x", **ALL, "read": ".+"}, "routing key"),
        ("user-limits/ada/max-channels", {"value": 1}, "quorumq quota"),
        ("users/ada", {"password": PASSWORD}, "tags: is required"),
        ("users/ada", {"tags": "impersonator"}, "not supported"),
        ("users/ada", {"tags": "", "limits": {"max-channels": 1}}, "not supported"),
        ("users/new", {"tags": "administrator", "password_hash": "a"}, "base64"),
        ("users/guest", {"tags": "", "password": "guest"}, "default password"),
        ("users/root", {"tags": ""}, "reserved"),
    ):
        assert cause in await api.refusal("PUT", path, document)
    assert (catalog.users, catalog.acls) == before


@longer
@with_shop
async def test_rights_that_were_changed_elsewhere_show_as_drift(cluster, api):
    await api.add_ada()
    assert await api.get(PERMISSION) == PLACE | NOTHING
    await Secured(cluster).grant("ada", "consume shop/a.b", "describe cluster", "deny read shop/x")
    assert await api.get(PERMISSION) == PLACE | NOTHING | {"read": r"^a\.b$"}
    assert await api.get("users?columns=tags") == [{"tags": ["monitoring"]}]
    await api.add_ada()
    assert rights_of(cluster) == {"read shop/x"}

    await api.require("DELETE", "users/ada")
    await api.put("users/ada", tags="")
    assert await api.get("users/without-permissions?columns=name") == [{"name": "ada"}]


@longer
@with_shop
async def test_only_administrators_manage_access(cluster, api):
    await api.add_ada(**ALL)
    await api.put("vhosts/other")
    ada = api.of("ada")
    assert await ada.get("vhosts?columns=name") == [{"name": "/"}, {"name": "shop"}]
    assert await ada.status("GET", "vhosts/other") == 404
    await api.put("users/ada", password=PASSWORD, tags="policymaker, monitoring")
    document = ALL | {"password": PASSWORD, "tags": "administrator", "value": 1}
    for path in (
        *("users/ada", "users/new", "permissions/other/ada", "permissions/shop/new"),
        *("vhosts/shop", "vhosts/new", "vhost-limits/shop/max-queues"),
    ):
        assert [await ada.status(m, path, document) for m in ("PUT", "DELETE")] == [403, 403], path
    assert [await ada.status("GET", path) for path in ("users", "permissions")] == [403, 403]

    await api.put("users/ada", **document)
    assert "its own tag" in await ada.refusal("PUT", "users/ada", {"tags": ""})
    assert "itself" in await ada.refusal("DELETE", "users/ada")
    await ada.put("users/ada", password="another password", tags="administrator,monitoring")
    assert await ada.status("GET", "users") == 401
    assert rights_of(cluster) == {"admin shop/*", "admin cluster", "describe cluster"}


@longer
@with_shop
async def test_only_another_password_ends_connections(cluster, api):
    await api.add_ada(**ALL)
    hashed = SaltedHash.of("hashed", "sha256", b"salt")
    for password, given in (
        ("hashed", {"password_hash": b64encode(hashed.salt + hashed.digest).decode()}),
        ("short", {"password": "short"}),
        (PASSWORD, {"password": PASSWORD}),
    ):
        await api.put("users/ada", tags="", **given)
        channel = await cluster.channel(**ADA | {"password": password})
        await api.put("users/ada", tags="", **given)
        await api.put("users/ada", **await api.get("users/ada"))
        await asyncio.sleep(2)
        await channel.declare("orders", durable=True)
    await api.put("users/ada", tags="")
    with closes("connection", 320):
        await channel.declare("orders", durable=True)


async def put_hash(api, password, salt):
    hashed = SaltedHash.of(password, "sha256", salt)
    await api.put("users/ada", tags="", password_hash=b64encode(salt + hashed.digest).decode())


@longer
@pytest.mark.parametrize(
    "revocation",
    [
        ("DELETE", "users/ada"),
        ("DELETE", "connections/username/ada"),
        ("PUT", "users/ada", {"tags": "", "password_hash": ""}),
        ("PUT", "users/ada", {"tags": "", "password": "short"}),
        ("PUT", "users/ada", {"tags": "", "password": PASSWORD}),
    ],
)
@with_shop
async def test_a_new_hash_affects_only_new_logins(cluster, api, *, revocation):
    await api.add_ada(**ALL)
    channels = [await cluster.channel(**ADA)]
    for password, salt in ((PASSWORD, b"1234"), ("another", b"5678")):
        await put_hash(api, password, salt)
        channels.append(await cluster.channel(**ADA | {"password": password}))
    await asyncio.sleep(2)
    for channel in channels:
        await channel.declare("orders", durable=True)
    assert await api.of("ada").status("GET", "whoami") == 401
    await api.require(*revocation)
    await asyncio.sleep(2)
    for channel in channels:
        with closes("connection", 320):
            await channel.declare("orders", durable=True)


@with_shop
async def test_a_topic_permission_for_all_keys_is_accepted(cluster, api):
    await api.add_ada()
    for pattern, is_accepted in ((".*", True), ("^.*$", True), ("", False), ("^eu", False)):
        given = PLACE | {"exchange": "amq.topic", "write": ".*", "read": pattern}
        for request in (
            ("PUT", "topic-permissions/shop/ada", given),
            ("POST", "definitions", {"topic_permissions": [given]}),
        ):
            assert (await api.status(*request) < 300) == is_accepted, request
        if is_accepted:
            assert rights_of(cluster) == set()
