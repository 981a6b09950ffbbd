"""Exports, compares and applies files."""

import asyncio
import json
import os

import pytest

from node.api.provisioning.acl_order import AclStep
from node.definitions.errors import DefinitionsRefused
from node.definitions.parse.sections import SECTIONS
from node.definitions.source import DefinitionsSource
from quorumq.errors import PermissionDenied
from tests.simulation.definitions.harness import PASSWORD, SHOP, as_root, rabbitmq_export
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.rights.names import EXISTING, HIDDEN
from tests.simulation.rights.protocols.http import _request
from tests.simulation.rights.session import Session
from tests.simulation.rights.world import USER, World

NOTHING = json.dumps({"namespaces": ["*"]} | {section.name: [] for section in SECTIONS})


async def fill(root, queue, count=3):
    for _ in range(count):
        await root.client.routing.publish("", b"job", routing_key=queue)


@pytest.mark.exhaustive
@as_root
async def test_an_export_recreates_what_a_file_has_defined(root):
    created = await root.apply(SHOP)
    assert len(created) == 27
    exported = await root.export()
    assert "password" not in exported
    assert await root.drift(exported, prunes=True) == set()
    assert await root.drift(await root.export("shop"), prunes=True) == set()
    assert len(await root.apply(NOTHING, prunes=True)) == 27
    assert await root.client.admin.list_topics() == []
    assert await root.apply(exported) == created
    assert await root.export() == exported
    assert await root.drift(SHOP) == {"updated user billing"}


@pytest.mark.longer
@as_root
async def test_settings_change_in_place(root):
    await root.apply(SHOP)
    await fill(root, "jobs")
    edits = {
        "topic orders in shop": ("partitions: 2\n    retention_ms: 7d", "partitions: 3"),
        "topic failed in shop": ("placement: shared", "kafka_configs: {segment.ms: 60000}"),
        "subscription billing of orders in shop": ("dead_letter_topic: failed", "lease_ms: 5s"),
        "queue jobs": ("message_ttl_ms: 1h", "message_ttl_ms: 2h"),
        "queue no": (", policy: {delivery_limit: 3}", ""),
        "queue history": ("30d", "40d"),
        "queue invoices": ("type: jms", "type: jms, length_max: 9"),
        "queue mail.fifo": ("maxReceiveCount: 3", "maxReceiveCount: 4"),
        "exchange lost": ("fanout", "fanout, default_alternate_exchange: amq.fanout"),
        "policy capped": ("1GiB", "2GiB"),
        "schedule nightly": ("0 3 *", "0 4 *"),
        "mapping job/# to exchange events": ("swap_dots: true", "qos: 0"),
        "user former": (", disabled: true", ""),
        "quota of billing": ("produce_bytes_per_s: 1MiB", "connections_max: 5"),
    }
    text = SHOP
    for old, new in edits.values():
        text = text.replace(old, new)
    os.environ["BILLING_PASSWORD"] = f"new-{PASSWORD}"
    assert await root.apply(text) == {f"updated {name}" for name in (*edits, "user billing")}
    channel = await root.cluster.channel(user=":token", password=ROOT_TOKEN)
    arguments = {
        "x-message-ttl": 7_200_000,
        "x-dead-letter-exchange": "lost",
        "x-delivery-limit": 5,
    }
    await channel.declare("jobs", arguments | {"x-queue-type": "quorum"}, durable=True)
    assert await channel.count("jobs") == 3


@pytest.mark.longer
@as_root
async def test_messages_are_deleted_only_after_a_confirmation(root):
    await root.apply("queues: [{name: jobs}]")
    pruning = DefinitionsSource.parse(b"{namespaces: [default], queues: []}", "file", prunes=True)
    while_empty = await pruning.compare(root.client)
    await root.client.routing.declare_queue("newer")
    await fill(root, "jobs")
    outcome = await pruning.apply(root.client, while_empty)
    assert outcome.planner.changes == []
    assert "By now the change deletes 3 messages" in outcome.problems[0]
    await asyncio.sleep(3)
    for setting, loss in {
        "length_max: 1": "deletes 2 messages",
        "message_ttl_ms: 1s": "deletes 3 messages",
        "storage: {retention_ms: 1s}": "deletes 3 messages",
        "selector: a = 1": "deletes 3 messages",
    }.items():
        trial = await root.compare(f"queues: [{{name: jobs, {setting}}}]")
        assert loss in trial.planner.losses[0][1].text
    await root.apply("queues: [{name: jobs, length_max: 1}]")
    await asyncio.sleep(2)
    assert (await root.client.routing.get_queue("jobs")).ready_messages == 1


@pytest.mark.longer
@as_root
async def test_one_impossible_item_prevents_all_changes(root):
    await root.apply("{queues: [{name: jobs}], topics: [{name: log, partitions: 2}]}")
    for item, problem in {
        "queues: [{name: jobs, type: quorum}]": "different type (classic, not quorum)",
        "queues: [{name: jobs, type: sqs}]": "different type (classic, not sqs)",
        "queues: [{name: jobs, priority_max: 3}]": "different priority_max (none, not 3)",
        "queues: [{name: log, storage: {retention_ms: 1d}}]": "exists apart from it",
        "topics: [{name: jobs}]": "exists as a queue",
        "topics: [{name: log, partitions: 1}]": "may only rise",
        "topics: [{name: wide, replication_factor: 3}]": "NOT_ENOUGH_NODES",
        "bindings: [{source: typo, queue: jobs}]": "exchange typo is neither",
        "acls: [{principal: typo, actions: admin, topic: a}]": "user typo is neither",
    }.items():
        source = DefinitionsSource.parse(f"users: [{{name: ada}}]\n{item}".encode(), "file")
        (found,) = (await source.compare(root.client)).problems
        assert found.startswith("file: line 2: ")
        assert problem in found
        with pytest.raises(DefinitionsRefused):
            await source.apply_without_loss(root.client)
    assert await root.client.security.list_users() == []


@as_root
async def test_rights_are_never_wider_than_in_one_of_two_files(root):
    def file(*topics):
        acls = [{"principal": "ada", "actions": "consume", "topic": one} for one in topics]
        return json.dumps({"users": [{"name": "ada"}], "acls": acls})

    async def interrupted(step, calls):
        await run(step, calls)
        raise ConnectionError

    await root.apply(file("a/*"))
    run = AclStep.run
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AclStep, "run", interrupted)
        for expected in ({"a/*", "a/jobs"}, {"a/jobs"}, {"a/jobs", "b/*"}):
            with pytest.raises(ConnectionError):
                await root.apply(file("b/*", "a/jobs"))
            assert {one.topic for one in await root.client.security.list_acls()} == expected
    await root.apply(
        rabbitmq_export({"permissions": [{"user": "ada", "vhost": "b", "read": "^x$"}]})
    )
    assert {one.topic for one in await root.client.security.list_acls()} == {"a/jobs", "b/x"}


@pytest.mark.longer
@as_root
async def test_an_imported_prefix_keeps_its_meaning_in_an_export(root):
    await root.client.security.create_user("ada")
    await root.apply(
        rabbitmq_export({"permissions": [{"user": "ada", "vhost": "b", "read": r"^x\."}]})
    )
    exported = await root.export()
    await root.apply(NOTHING, prunes=True)
    await root.apply(exported)
    assert [one.topic for one in await root.client.security.list_acls()] == ["b/x.**"]


@pytest.mark.longer
@as_root
async def test_pruning_stays_within_the_file_and_spares_the_caller(root):
    await root.apply(SHOP)
    await root.apply(
        "{users: [{name: ci}], acls: [{principal: ci, actions: admin, cluster: true}]}"
    )
    ci = await root.logged_in((await root.client.security.create_token("ci")).secret)
    # The schedule needs `jobs`, and the user billing has rights in another namespace.
    removed = await ci.drift("{namespaces: default, queues: [], users: [], acls: []}", prunes=True)
    queues = "no", "café/007", "history", "invoices", "dead.fifo", "mail.fifo"
    assert removed == {"removed user former", *(f"removed queue {name}" for name in queues)}
    assert await ci.drift("{namespaces: shop, topics: []}", prunes=True) == set()
    assert await ci.drift("queues: []", prunes=True) == set()
    await ci.apply(NOTHING, prunes=True)
    assert [user.name for user in await ci.client.security.list_users()] == ["ci"]


@pytest.mark.longer
@as_root
async def test_a_file_of_rabbitmq_changes_arguments_in_place(root):
    def file(length, age):
        arguments = {
            "jobs": {"x-max-length": length},
            "history": {"x-queue-type": "stream", "x-max-age": age},
        }
        common = {"vhost": "/", "durable": True}
        queues = [{"name": name, "arguments": one, **common} for name, one in arguments.items()]
        return rabbitmq_export({"queues": queues})

    await root.apply("queues: [{name: jobs, length_max: 5, storage: {retention_ms: 9d}}]")
    await root.apply(file(length=5, age="1D"))
    await fill(root, "jobs")
    ((_, loss),) = (await root.compare(file(length=1, age="1D"))).planner.losses
    assert "deletes 2 messages" in loss.text
    assert len(await root.apply(file(length=7, age="2D"))) == 2
    jobs = "{name: jobs, length_max: 7, storage: {retention_ms: 9d}}"
    history = "{name: history, type: stream, retention_ms: 2d}"
    assert await root.drift(f"queues: [{jobs}, {history}]") == set()


@as_root
async def test_a_file_of_rabbitmq_changes_the_arguments_of_a_queue_of_the_other_type(root):
    def file(name, arguments):
        return rabbitmq_export({"queues": [{"name": name, "vhost": "/", "arguments": arguments}]})

    for kind, other in ("quorum", "classic"), ("classic", "quorum"):
        await root.apply(file(kind, {"x-queue-type": kind}))
        assert await root.drift(file(kind, {"x-queue-type": other})) == set()
        assert len(await root.apply(file(kind, {"x-queue-type": other, "x-max-length": 5}))) == 1
        assert await root.drift(f"queues: [{{name: {kind}, type: {kind}, length_max: 5}}]") == set()
        trial = await root.compare(file(kind, {"x-queue-type": "stream", "x-max-age": "1D"}))
        assert "a different type" in trial.problems[0]


@pytest.mark.exhaustive
@as_root
async def test_what_clients_of_all_protocols_have_made(root):
    world = World(root.cluster)
    await world.build()
    await root.apply(SHOP)
    exported = await root.export()
    assert await root.drift(exported, prunes=True) == set()

    session = Session(world, 1)
    session.token = ROOT_TOKEN
    await _request(session, "GET", "definitions")
    assert await root.drift(session.take_output().partition(b"\r\n\r\n")[2].decode()) == set()

    user = await root.logged_in(world.tokens[USER].secret)
    await world.grant(USER, "admin default/shop.*")
    await user.apply("queues: [{name: shop.new}]")
    seen = await user.export()
    assert "shop.new" in seen
    assert not any(word in seen for word in (EXISTING, HIDDEN, "users", "'*'"))
    for setting in (
        "topic: lent.log",
        "dead_letter_exchange: events",
        "delivery: {dead_letter_topic: jobs}",
    ):
        trial = await user.compare(f"queues: [{{name: shop.new, {setting}}}]")
        assert "PERMISSION_DENIED" in trial.problems[0]
    with pytest.raises(PermissionDenied):
        await user.compare("users: [{name: shop}]")

    losses = (await root.compare(NOTHING, prunes=True)).planner.losses
    assert ("user", "", HIDDEN) in dict(losses)  # It has MQTT sessions.
    removed = str(await root.drift(NOTHING, prunes=True))
    assert f"removed queue bill.{HIDDEN}.late" in removed
    assert f"removed queue bill.{HIDDEN}.jobs" not in removed  # A message is scheduled for it.
    for word in (
        "mqtt-session-",
        "mqtt-share-",
        "mqtt.retained",
        "_mqtt.",
        "private",
        "durable:",
        "$",
    ):
        assert word not in removed
    await world.close()
