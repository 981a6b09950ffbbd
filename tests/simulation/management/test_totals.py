"""Checks the totals and the pages of queues, which are computed without describing every queue."""

import asyncio

import pytest

from node.messaging.queues.replicated.queue import ReplicatedQueue
from tests.simulation.management.harness import with_shop

pytestmark = pytest.mark.longer


async def declare(api, *names, messages=0, **settings):
    for name in names:
        await api.put(f"queues/{name}", durable=True, **settings)
        vhost, _, queue = name.partition("/")
        message = {"routing_key": queue, "payload": "x", "payload_encoding": "string"}
        for _ in range(messages):
            path = f"exchanges/{vhost}/amq.default/publish"
            await api.require("POST", path, message | {"properties": {}})
    await asyncio.sleep(2)  # The sample of the statistics expires.


async def totals(api):
    overview = await api.get("overview")
    return overview["object_totals"]["queues"], overview["queue_totals"]["messages"]


@with_shop(nodes=1)
async def test_only_the_queues_of_a_page_are_described(cluster, api, *, monkeypatch):
    await declare(api, *(f"shop/q{number:02}" for number in range(12)), "%2F/q05", messages=1)
    await declare(api, "shop/q04%20log", arguments={"x-queue-type": "stream"})
    whole = await api.get("queues/shop?disable_stats=true")
    described = []
    settings = ReplicatedQueue.settings

    def noting(queue):
        described.append(queue.name)
        return settings(queue)

    monkeypatch.setattr(ReplicatedQueue, "settings", noting)
    assert await totals(api) == (14, 13)
    assert {one["name"]: one["messages"] for one in await api.get("vhosts")} == {"/": 1, "shop": 12}
    assert described == []
    page = await api.get("queues/shop?page=2&page_size=4&disable_stats=true")
    assert (page["items"], page["total_count"], page["page_count"]) == (whole[4:8], 13, 4)
    assert sorted(described) == ["q04", "q04 log", "q05", "q06"]
    page = await api.get("queues?page=1&name=05&sort=vhost&sort_reverse=true")
    assert [(one["vhost"], one["messages"]) for one in page["items"]] == [("shop", 1), ("/", 1)]


@with_shop(nodes=1)
async def test_a_created_or_deleted_queue_is_counted_at_once(cluster, api):
    async def names():
        page = await api.get("queues?page=1")
        count, _ = await totals(api)
        assert count == page["total_count"] == page["item_count"]
        return [one["name"] for one in page["items"]]

    assert await names() == []
    await api.put("queues/shop/a", durable=True)
    assert await names() == ["a"]
    await api.put("queues/shop/b", durable=True, arguments={"x-queue-type": "stream"})
    assert await names() == ["a", "b"]
    await api.require("DELETE", "queues/shop/a")
    assert await names() == ["b"]
    await api.require("DELETE", "queues/shop/b")
    assert await names() == []


@with_shop(nodes=1)
async def test_hidden_queues_are_not_counted(cluster, api):
    await api.add_ada(read="^mine$")
    await declare(api, "shop/mine", "shop/other", "%2F/mine", messages=2)
    assert await totals(api) == (3, 6)
    ada = api.of("ada")
    assert await totals(ada) == (1, 2)
    page = await ada.get("queues?page=1")
    assert (page["total_count"], [one["name"] for one in page["items"]]) == (1, ["mine"])
