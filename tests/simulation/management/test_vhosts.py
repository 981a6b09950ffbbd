"""Tests the settings, the limits and the deletion of virtual hosts."""

import asyncio

import pytest

from node.v1.virtual_hosts_pb2 import DeleteVirtualHostRequest
from tests.simulation.amqp.client import ClosedByServer, closes
from tests.simulation.amqp10.client import Ended
from tests.simulation.api.letters import remnants
from tests.simulation.api.secured import Secured, root
from tests.simulation.management.harness import ADA, ALL, PASSWORD, ROOT, with_shop

pytestmark = pytest.mark.longer

STREAM = {"x-queue-type": "stream"}


@with_shop
async def test_the_default_type_applies_to_lasting_queues(cluster, api):
    await api.put("vhosts/shop", default_queue_type="quorum")
    await api.put("vhosts/shop", description="It keeps its type.")
    channel = await cluster.channel(**ROOT)
    await api.put("queues/shop/a", durable=True)
    await channel.declare("b", durable=True)
    await channel.declare("c", {"x-queue-type": "classic"}, durable=True)
    await channel.declare("d", durable=True, exclusive=True)
    types = [one["type"] for one in await api.get("queues/shop")]
    assert types == ["quorum", "quorum", "classic", "classic"]
    for path, document, cause in (
        ("vhosts/shop", {"default_queue_type": "other"}, "must be one of"),
        ("vhosts/shop", {"tracing": True}, "not supported"),
        ("vhosts/" + "a" * 201, {}, "too long"),
        ("vhost-limits/shop/max-other", {"value": 1}, "must be one of"),
        ("vhost-limits/shop/max-queues", {"value": "many"}, "must be an integer"),
    ):
        assert cause in await api.refusal("PUT", path, document)


@with_shop
async def test_the_queue_limit_counts_queues_of_all_kinds(cluster, api):
    await api.put("vhost-limits/shop/max-queues", value=4)
    assert await api.get("vhost-limits") == [{"vhost": "shop", "value": {"max-queues": 4}}]
    channel = await cluster.channel(**ROOT)
    await channel.declare("own", exclusive=True)
    await channel.declare("log", STREAM, durable=True)
    racing = await asyncio.gather(*(api.status("PUT", f"queues/shop/{n}") for n in range(4)))
    assert racing.count(201) == 2
    await channel.declare("log", STREAM, durable=True)
    await api.put("queues/other/a")
    with closes("channel", 406, "queue limit"):
        await channel.declare("more", exclusive=True)
    await api.require("DELETE", "vhost-limits/shop/max-queues")
    assert await api.get("vhost-limits/shop") == []
    await api.put("queues/shop/more")


@with_shop(nodes=3)
async def test_the_connection_limit_covers_all_nodes_and_both_versions(cluster, api):
    login = ROOT | {"vhost": "/"}
    await api.put("vhost-limits/%2F/max-connections", value=2)
    first = await cluster.connect10(2, **login)
    attempts = (cluster.connect(3, **login) for _ in range(3))
    results = await asyncio.gather(*attempts, return_exceptions=True)
    assert sum(isinstance(one, ClosedByServer) for one in results) == 2
    with closes("connection", 530, "connection limit"):
        await cluster.connect(**login)
    with pytest.raises(Ended, match="connection limit"):
        await cluster.connect10(**login)
    await cluster.connect(**ROOT)
    first.drop()
    await asyncio.sleep(1)
    await cluster.connect(**login)


@with_shop
async def test_users_without_a_right_cannot_use_up_the_connections(cluster, api):
    await api.add_ada(read="^q$")
    await api.put("vhost-limits/shop/max-connections", value=1)
    await api.put("vhost-limits/%2F/max-connections", value=1)
    with closes("connection", 530, "no right"):
        await cluster.connect(**ADA | {"vhost": "/"})
    with pytest.raises(Ended, match="no right"):
        await cluster.connect10(**ADA | {"vhost": "/"})
    await cluster.connect(**ADA)


@with_shop
async def test_a_virtual_host_must_be_defined_or_in_use_once_any_is_defined(cluster, api):
    misspelled = ROOT | {"vhost": "shpo"}
    with closes("connection", 530, "vhost shpo not found"):
        await cluster.connect(**misspelled)
    with pytest.raises(Ended, match="vhost shpo not found"):
        await cluster.connect10(**misspelled)
    await api.put("users/ada", tags="")
    await Secured(cluster).topic("stored/events")
    await Secured(cluster).grant("ada", "consume granted/events")
    for vhost in ("/", "shop", "stored", "granted"):
        await cluster.connect(**ROOT | {"vhost": vhost})
        await cluster.connect10(**ROOT | {"vhost": vhost})
    await api.require("DELETE", "vhosts/shop")
    with closes("connection", 530, "vhost shop not found"):
        await cluster.connect(**ROOT)
    default = DeleteVirtualHostRequest(namespace="default")  # as `definitions apply --prune` does
    await Secured(cluster).manage.virtual_hosts.delete_virtual_host(default, root())
    await cluster.connect(**misspelled)
    await cluster.connect10(**misspelled)


async def furnish(api, vhost):
    await api.put(f"vhosts/{vhost}")
    await api.put(f"permissions/{vhost}/ada", **dict.fromkeys(ALL, "^(q|x)"))
    await api.put(f"vhost-limits/{vhost}/max-queues", value=9)
    await api.put(f"queues/{vhost}/q:1", durable=True)
    await api.put(f"queues/{vhost}/log", durable=True, arguments=STREAM)
    delayed = {"type": "x-delayed-message", "arguments": {"x-delayed-type": "fanout"}}
    await api.put(f"exchanges/{vhost}/x", **delayed)
    for ends in ("x/q/q:1", "x/q/log", "amq.topic/e/amq.fanout"):
        await api.require("POST", f"bindings/{vhost}/e/{ends}", {})
    for kind in ("policies", "operator-policies"):
        await api.put(f"{kind}/{vhost}/p", pattern="", definition={"max-length": 5})
    message = {"routing_key": "", "payload": "late", "payload_encoding": "string"}
    message["properties"] = {"headers": {"x-delay": 60_000}}
    await api.require("POST", f"exchanges/{vhost}/x/publish", message)


async def everything(api):
    paths = "definitions", "permissions", "parameters", "vhosts?columns=name"
    return [await api.get(path) for path in paths]


@with_shop
async def test_a_deletion_removes_all_of_one_virtual_host_and_nothing_else(cluster, api):
    await api.put("users/ada", tags="")
    await furnish(api, "shop")
    await Secured(cluster).grant("ada", "deny consume sho/secret")
    before = await everything(api)
    await furnish(api, "sho")
    kept = await cluster.channel(**ROOT)
    ended = await cluster.channel(**ROOT | {"vhost": "sho"})
    await ended.declare("own", exclusive=True)

    await api.require("DELETE", "vhosts/sho")
    assert await everything(api) == before
    assert await api.status("GET", "vhosts/sho") == 404
    assert cluster.nodes[1].broker.catalog.has_denies
    await kept.count("q:1")
    with closes("connection", 320, "virtual host was deleted"):
        await ended.count("own")


@with_shop
async def test_the_letters_of_an_expired_queue_hinder_neither_a_limit_nor_a_deletion(cluster, api):
    await api.put("vhosts/sho")
    await api.put("vhost-limits/sho/max-queues", value=1)
    channel = await cluster.channel(**ROOT | {"vhost": "sho"})
    await channel.declare("q", {"x-expires": 500, "x-max-length": 0, "x-dead-letter-exchange": "x"})
    channel.publish("q", b"job")
    await cluster.until(lambda: remnants(cluster), "the expiry")
    assert await api.get("queues/sho") == []
    await channel.declare("q")
    await api.require("DELETE", "vhosts/sho")
    assert not remnants(cluster)


@with_shop
async def test_a_namespace_that_other_protocols_use_is_not_deleted(cluster, api):
    await api.put("users/ada", tags="administrator", password=PASSWORD)
    await api.put("permissions/shop/ada", **ALL)
    await api.put("queues/shop/q")
    await Secured(cluster).topic("shop/events")
    await Secured(cluster).grant("ada", "deny admin shop/events")
    before = await everything(api)
    assert "the topic shop/events" in await api.refusal("DELETE", "vhosts/shop")
    assert await api.of("ada").status("DELETE", "vhosts/shop") == 403
    assert "default namespace" in await api.refusal("DELETE", "vhosts/%2F")
    assert "another name" in await api.refusal("DELETE", "vhosts/default")
    assert await everything(api) == before


@with_shop
async def test_settings_and_limits_survive_an_export(_cluster, api):
    await api.put("vhosts/%2F")  # Deleting `shop` would define it.
    await api.put("vhosts/shop", description="d", tags="a,b", default_queue_type="quorum")
    await api.put("queues/shop/q")
    await api.put("vhost-limits/shop/max-queues", value=0)
    before = await everything(api)
    await api.require("DELETE", "vhosts/shop")
    await api.require("POST", "definitions", before[0])
    assert await everything(api) == before
    assert (await api.get("vhosts/shop"))["tags"] == ["a", "b"]
