"""After any change and a restart, no more stored messages are gone than its preview said."""

import asyncio
import os
from functools import partial

import pytest

from tests.conformance.delivery_backends import with_client
from tests.simulation.previews.site import Site, import_file, policy_message

pytestmark = pytest.mark.longer

_LIMITS = "message-ttl", "max-length", "max-length-bytes"


def seeds(*usual):
    """PREVIEW_SEEDS=FIRST..LAST replaces the usual seeds."""
    first, _, last = os.environ.get("PREVIEW_SEEDS", "").partition("..")
    return pytest.mark.parametrize("number", range(int(first), int(last) + 1) if last else usual)


def announced(impact):
    """Includes the dead letters of which the preview says that their target may not keep them."""
    is_warned = impact.may_delete_data and impact.warnings
    return impact.deleted_messages + (impact.dead_lettered_messages if is_warned else 0)


async def previewed(change):
    preview = await change(validate_only=True)
    await change(allow_data_loss=True)
    return [preview.impact]


async def store(site, policy):
    return await previewed(partial(site.client.policies.put_policy, policy_message(policy)))


async def set_policy(site):
    return await store(site, site.draw_policy())


async def set_ttl(site):
    policy = site.draw_policy()
    policy |= {"pattern": "^@q0$", "apply-to": "queues", "definition": {"message-ttl": 0}}
    if not policy_message(policy).is_operator:
        exchange = site.random.choice(site.topology.exchange_names)
        policy["definition"]["dead-letter-exchange"] = exchange
    return await store(site, policy)


async def set_natively(site):
    policy = site.random.choice(list(site.policies.values()) or [site.draw_policy()])
    policy["matching"] = "native"
    return await store(site, policy)


async def delete_policy(site):
    if not site.policies:
        return []
    policy = policy_message(site.policies.pop(site.random.choice(list(site.policies))))
    delete = site.client.policies.delete_policy
    return await previewed(partial(delete, policy.name, is_operator=policy.is_operator))


async def apply_file(site):
    topology = site.topology
    edits = (
        site.draw_policy,
        site.redraw_queue,
        site.rename_exchange,
        lambda: topology.binding(site.random.choice(topology.exchange_names)),
        lambda: topology.bindings and topology.bindings.pop(0),
        lambda: site.policies and site.policies.popitem(),
    )
    for edit in site.random.choices(edits, (3, 3, 1, 1, 1, 1), k=4):
        edit()
    if site.random.random() < 0.3:
        return await site.apply(site.rabbitmq_file())
    return await site.apply(site.native_file(), prunes=site.random.random() < 0.6)


@seeds(9, 29, 40)
@with_client(nodes=1)
async def test_a_backlog_loses_no_more_than_announced(cluster, client, *, number):
    site = Site(cluster, client, number)
    await site.apply(site.native_file())
    first = site.random.choice((set_ttl, set_ttl, set_policy, apply_file))
    second = site.random.choice((set_natively, set_natively, set_policy, delete_policy, apply_file))
    for change in (first, second, apply_file):
        await site.fill()
        before = await site.stored()
        impacts = await change(site)
        await site.restart()
        gone = before - await site.stored()
        assert len(gone) <= sum(map(announced, impacts)), f"{change.__name__}: {impacts}"


async def import_unasked(site):
    """An import without a confirmation does what its dry run says, and announces no loss."""
    for _ in range(3):
        site.draw_policy()
    site.topology.binding(site.random.choice(site.topology.exchange_names))
    file = site.rabbitmq_file()
    dry_run = await import_file(site.client, file, is_dry_run=True)
    outcome = await import_file(site.client, file, is_dry_run=False)
    assert dict(outcome.planner.losses).keys() == dict(dry_run.planner.losses).keys()
    return []


async def limit_into(route, site):
    definition = {"max-length": site.random.randrange(2), **route}
    policy = {"name": "limit", "pattern": "^@q[01]$", "priority": 9, "definition": definition}
    return await store(site, policy)


async def expire(site):
    """An operator policy leaves the dead-letter route in place."""
    policy = {"name": "@operator", "pattern": "^@q0$", "definition": {"expires": 5_000}}
    impacts = await store(site, policy | {"priority": 9})
    await asyncio.sleep(20)
    return impacts


@pytest.mark.exhaustive
@seeds(7)
@with_client(nodes=1, broker={"retention_interval_ms": 200})
async def test_streams_imports_and_expiry_lose_no_more_than_announced(cluster, client, *, number):
    site = Site(cluster, client, number, types=("classic", "quorum", "stream"))
    route = site.add_brief_stream()
    file = site.native_file()
    if file["queues"][0]["type"] != "stream":  # The expiry of such a queue is polled.
        file["queues"][0]["storage"] = {"partitions": 2}
    await site.apply(file)
    changes = [
        import_unasked,
        partial(limit_into, route),
        site.random.choice((set_ttl, set_policy)),
    ]
    for change in (*site.random.sample(changes, 3), expire):
        await site.fill()
        before = await site.stored()
        impacts = await change(site)
        gone = before - await site.stored()
        assert len(gone) <= sum(map(announced, impacts)), f"{change}: {impacts}"


async def reject_one(site):
    queue = await site.client.routing.get_queue("@q0")
    await site.client.routing.purge_queue("@q0")  # A dead letter may have returned.
    body = await site.publish("", "@q0")
    for record in await site.client.pull(queue.topic, queue.subscription):
        await site.client.settle([record.receipt], "dead_letter")
    return body


@seeds(3, 5)
@with_client(nodes=1)
async def test_rejected_messages_keep_a_route_while_files_are_applied(cluster, client, *, number):
    """One file renames exchanges, and the next omits everything but the source queue."""
    site = Site(cluster, client, number, without=(*_LIMITS, "retry loops", "dead-letter-strategy"))
    topology = site.topology
    site.draw_policy()
    topology.bindings = [one for one in topology.bindings if one.destination != "@q0"]
    await site.apply(site.native_file())
    has_route = await reject_one(site) in await site.stored()
    for _ in topology.exchange_names:
        site.rename_exchange()
    applying = asyncio.ensure_future(site.apply(site.native_file(), prunes=True))
    rejected = set()
    while not applying.done():
        rejected.add(await reject_one(site))
    await applying
    assert rejected <= await site.stored() or not has_route, "lost while renaming"

    for name in topology.queue_names:
        await client.routing.purge_queue(name)
    only_source = {"queues": site.native_file()["queues"][:1], "exchanges": []}
    assert await site.apply(only_source, prunes=True) == []
    last = await reject_one(site)
    await site.restart()
    assert last in await site.stored() or not has_route, "lost after pruning"
