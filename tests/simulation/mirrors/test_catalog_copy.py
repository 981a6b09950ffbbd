"""Checks the copy of the catalog with unusual rows, orders and sizes."""

import asyncio
from dataclasses import replace

import pytest

from cluster.controller.model import CONTROLLER_GROUP_ID
from node.messaging.mirrors.feed.catalog import CatalogFeed
from node.messaging.mirrors.run import MirrorRun, SourceError, mirrored_row
from node.store.metadata.mirrors import topics
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.routing import commands as r
from node.store.metadata.routing.model import ExchangeKind, StoredBinding, StoredExchange
from node.store.metadata.topics import apply as apply_topics
from quorumq.channel import MESSAGE_BYTES_MAX
from tests.simulation.mirrors.copies import restart
from tests.simulation.mirrors.harness import NAME, two_sites
from tests.simulation.mirrors.queues import create_queue, finish, send

pytestmark = pytest.mark.longer


async def change(site, command):
    return await site.cluster.brokers()[0].controller.propose(command)


async def bind(site, name):
    (row,) = site.catalog.subscriptions_of(site.catalog.topic_by_name(f"default/{name}").number)
    binding = StoredBinding(
        namespace="default",
        source="events",
        destination=name,
        queue_key=f"default/{name}",
        subscription_id=row.subscription_id,
    )
    exchange = StoredExchange(
        namespace="default", name="events", kind=ExchangeKind.FANOUT, is_auto_delete=True
    )
    assert (await change(site, r.ImportTopology(exchanges=(exchange,), bindings=(binding,)))).count


async def forget_changes(source, standby):
    """Makes the standby list all rows again, once the link is healed."""
    controller = source.cluster.brokers()[0].cluster.host.groups[CONTROLLER_GROUP_ID]
    changed_at = controller.applied_index
    changes = source.catalog.mirror_counters.changes
    for number in range(60):  # A checkpoint then covers the changes.
        put = PutObject(kind="x", name=f"default/{number}", value=b"", revision=0, request_id=1)
        await change(source, put)
    await source.cluster.until(lambda: controller.checkpoint_index >= changed_at, "a checkpoint")
    await change(source, replace(put, name="default/last"))  # Its flush includes the checkpoint.
    await restart(source)
    assert source.catalog.changed_keys(changes - 1, 1) is None
    standby.link.heal()
    await standby.cluster.until(lambda: ("x", "default/59") in standby.catalog.objects, "rows")
    await standby.caught_up()


@two_sites(nodes=1)
async def test_only_the_source_deletes_an_auto_delete_exchange(source, standby):
    for name in "copied", "other":
        await create_queue(source, name, "shared")
        await bind(source, name)
    await standby.mirror(pattern="copied")
    await standby.caught_up()
    for name, count in ("copied", 1), ("other", 0):
        await source.client.admin.delete_topic(name)
        await standby.caught_up()
        assert len(standby.catalog.exchanges) == count


@two_sites(nodes=1)
async def test_a_new_listing_keeps_rebound_queues_and_named_producers(source, standby):
    await create_queue(source, "jobs", "shared")
    await bind(source, "jobs")
    await create_queue(source, "log", "shared")
    async with source.client.producer("log", name="p") as producer:
        await producer.send_and_wait(b"x")
    await create_queue(standby, "own", "shared")
    async with standby.client.producer("own", name="other"):  # It takes the same id.
        await standby.mirror()
    await standby.caught_up()
    standby.link.cut()
    await source.client.admin.delete_topic("jobs")
    await create_queue(source, "jobs", "shared")
    await bind(source, "jobs")
    await forget_changes(source, standby)
    assert len(standby.catalog.bindings) == 1
    await standby.promote()
    known = dict(standby.machine("log").producers.items())
    assert standby.catalog.producer("default/p").producer_id in known


@two_sites(nodes=1)
async def test_clusters_that_mirror_each_other_reserve_producer_ids_once(first, second):
    await second.mirror()
    await second.caught_up()
    await first.mirror()
    await first.caught_up()
    before = [site.catalog.numbers.next_producer_id for site in (first, second)]
    for site, name in (first, "a"), (second, "b"):
        await site.client.admin.create_topic(name)
        await asyncio.sleep(1)
    assert [site.catalog.numbers.next_producer_id for site in (first, second)] == before


def test_large_rows_arrive_in_small_responses(monkeypatch):
    sizes, read_catalog = [], CatalogFeed.read_catalog

    async def measure(*arguments):
        sizes.append((response := await read_catalog(*arguments)).ByteSize())
        return response

    async def scenario(source, standby):
        for number in range(100):
            name, value = f"default/{number}", bytes(64 << 10)
            await change(
                source, PutObject(kind="x", name=name, value=value, revision=0, request_id=1)
            )
        await standby.mirror()
        await standby.caught_up()
        assert standby.catalog.count_objects("x") == 100
        assert max(sizes) < MESSAGE_BYTES_MAX / 4

    monkeypatch.setattr(CatalogFeed, "read_catalog", measure)
    two_sites.run(scenario, nodes=1)


@two_sites(nodes=1)
async def test_invalid_rows_change_nothing(source, standby):
    await create_queue(source, "jobs", "shared")
    await standby.mirror()
    await standby.caught_up()
    tools = standby.cluster.nodes[1].services.mirrors.tools
    run = MirrorRun(tools, standby.catalog.mirror_by_name[NAME])
    topic, copy = (site.catalog.topic_by_name("default/jobs") for site in (source, standby))
    for fields in {"name": "no name"}, {"partitions": 2}, {"slot_map": b"\1\0"}:
        await run.copy_rows([mirrored_row(replace(topic, **fields))])
        assert standby.catalog.row_problems(run.row.number, 1)
    for row in (
        replace(mirrored_row(replace(topic, name="no name")), key="{"),
        mirrored_row(replace(topic, settings=b"\xff")),
    ):
        with pytest.raises(SourceError):
            await run.copy_rows([row])
    assert standby.catalog.topic(copy.number) == copy


@two_sites(nodes=1)
async def test_a_copy_without_unfinished_records_is_kept_only_briefly(source, standby):
    names = {"empty": "dedicated", "done": "shared", "waiting": "shared"}
    for name, placement in names.items():
        await source.client.admin.create_topic(name, placement=placement, retention_consumed=True)
        await source.client.admin.create_subscription(name, "queue", kind="queue", start="earliest")
    await standby.mirror()
    for name in "done", "waiting":
        await send(source, name, range(1))
    await finish(source, "done", 1)
    await standby.caught_up()
    number = standby.catalog.topic_by_name("default/waiting").number
    for name in names:
        await source.client.admin.delete_topic(name)
    assert (await standby.caught_up()).set_aside_topics == 3
    await asyncio.sleep(65)
    assert (await standby.status()).set_aside_topics == 1
    assert len(await standby.read(f"set-aside/default.waiting.{number}")) == 1
    (event,) = await standby.client.admin.list_events(topic="waiting")
    assert (event.operation, event.deleted) == ("SetAside", True)


def test_the_oldest_copies_that_are_set_aside_make_room_for_new_topics(monkeypatch):
    async def scenario(source, standby):
        await standby.mirror()
        for name in "abcd":
            await source.client.admin.create_topic(name)
            assert not (await standby.caught_up()).problems
            await source.client.admin.delete_topic(name)
        await standby.caught_up()
        kept = sorted(topic.name.split(".")[1] for topic in standby.catalog.topics())
        assert kept == ["c", "d"]

    for module in apply_topics, topics:
        monkeypatch.setattr(module, "TOPICS_MAX", 2)
    two_sites.run(scenario, nodes=1)
