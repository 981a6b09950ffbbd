"""Tests that a file carries a pause and a rate limit, and lifts neither unless it says so."""

from tests.simulation.definitions.harness import as_root

FILE = """
topics: [{name: orders}]
subscriptions: [{name: billing, topic: orders, lease_ms: %s}]
queues: [{name: jobs, length_max: %s, overflow: reject-publish}]
policies: [{name: mail, pattern: ^mail$, settings: {delivery_limit: %s}}]
"""
FIRST = FILE % ("10s", 10, 5)
SECOND = FILE % ("20s", 20, 6)
END_MS = 4_000_000_000_000
SUBSCRIPTIONS = ("orders", "billing"), ("jobs", "queue"), ("mail", "queue")


async def controls(client):
    described = [await client.admin.describe_subscription(*names) for names in SUBSCRIPTIONS]
    return [
        (one.subscription.controls.paused, one.subscription.controls.rate_limit)
        for one in described
    ]


async def during_an_incident(root):
    client = root.client
    await root.apply(FIRST)
    await client.routing.declare_queue("mail")
    await client.admin.alter_subscription("orders", "billing", paused=True, rate_limit=1)
    await client.admin.alter_subscription("jobs", "queue", paused_until_ms=END_MS, rate_limit=2)
    await client.policies.set_policy("mail", "^mail$", delivery_limit=5, paused=True, rate_limit=3)
    return client


@as_root
async def test_a_deploy_keeps_what_its_file_does_not_mention(root):
    client = await during_an_incident(root)
    assert await root.drift(FIRST) == set()
    assert len(await root.apply(SECOND)) == 3
    assert await controls(client) == [(True, 1), (True, 2), (True, 3)]


@as_root
async def test_a_file_lifts_both_explicitly_and_an_export_restores_them(root):
    client = await during_an_incident(root)
    exported = await root.export()
    lifted = "paused: false, rate_limit: 0"
    await root.apply(FILE % (f"10s, {lifted}", f"10, delivery: {{{lifted}}}", f"5, {lifted}"))
    assert await controls(client) == [(False, 0)] * 3
    await root.apply(exported)
    assert await controls(client) == [(True, 1), (True, 2), (True, 3)]


@as_root
async def test_an_old_export_does_not_shorten_a_later_pause(root):
    client = await during_an_incident(root)
    exported = await root.export()
    await client.admin.alter_subscription("jobs", "queue", paused=True)
    assert await root.drift(exported) == set()


@as_root
async def test_a_pause_does_not_expose_a_clients_own_subscription_to_pruning(root):
    client = root.client
    await client.admin.create_topic("orders")
    # These are the settings of a Redis group.
    await client.admin.create_subscription("orders", "g", kind="queue", leased_records_max=10**6)
    await client.admin.alter_subscription("orders", "g", paused=True)
    assert await root.drift("topics: [{name: orders}]", prunes=True) == set()


@as_root
async def test_a_stream_has_a_limit_from_its_file_and_keeps_its_pause(root):
    file = """
    topics: [{name: orders}, {name: failed}]
    subscriptions: [{name: ledger, topic: orders, kind: stream%s}]
    """
    limited = file % ", dead_letter_topic: failed, failed_attempts_max: 3"
    await root.apply(file % "")
    await root.client.admin.alter_subscription("orders", "ledger", paused=True)
    await root.apply(limited)
    assert await root.drift(limited) == set()
    (stream,) = await root.client.admin.list_subscriptions("orders")
    assert (stream.config.failed_attempts_max, stream.controls.paused) == (3, True)
    assert await root.drift(await root.export()) == set()
    await root.apply(file % ", paused: false")
    (stream,) = await root.client.admin.list_subscriptions("orders")
    assert (stream.config.dead_letter_topic, stream.controls.paused) == ("", False)
