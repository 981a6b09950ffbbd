"""Checks what deny entries and the principal `*` mean, and that no other right gets around them."""

import asyncio
import json
from functools import partial

import pytest

from node.api.auth import deny_rules
from node.api.auth.authorizer import Authorizer
from node.api.auth.messages import acl_rules
from node.api.auth.permissions import Action, AuthMethod, Permission, Principal
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.security.model import StoredAcl
from node.store.metadata.topics.names import escape
from node.v1 import backup_pb2 as backup
from node.v1 import entries_pb2 as entries
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import mirrors_pb2 as mirrors
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1 import security_pb2 as security
from quorumq.v1 import transactions_pb2 as transactions
from quorumq.v1.records_pb2 import Record
from tests.simulation.api.secured import TOPIC, batch, entry, refused, root, secured

ADA = Principal("ada", AuthMethod.TOKEN, ("group:ops",))
ON_TOPICS = "produce consume describe admin create delete describe_configs alter alter_configs"


def authorizer(*entries):
    catalog = TopicCatalog()
    for rule in acl_rules(entries):
        catalog.put(StoredAcl(number=catalog.take_row_number(), rule=rule))
    return Authorizer(catalog)


def lost(deny, topic, subscription=None, *, allow="admin cluster"):
    """Returns the actions that the user lacks."""
    rights = authorizer(entry("*", allow), entry("group:ops", f"deny {deny}"))
    asked = {
        name: Permission(Action[name.upper()], topic, subscription) for name in ON_TOPICS.split()
    }
    return " ".join(name for name, right in asked.items() if not rights.allows(ADA, right))


@pytest.mark.parametrize(
    ("deny", "topic", "subscription", "expected"),
    [
        ("admin a/b", "a/b", None, ON_TOPICS),
        ("admin a/b", "a/bc", None, ""),
        ("admin a/b", None, None, ""),
        ("read a/b*", "a/bc", "queue", "consume admin"),
        ("produce */*", "a/b", None, "produce admin"),
        ("describe a/b", "a/b", None, "describe admin"),
        ("describe_configs a/b", "a/b", None, "describe_configs"),
        ("alter_configs a/b", "a/b", None, "admin alter_configs"),
        ("consume a/b queue", "a/b", "queue", "consume admin"),
        ("consume a/b queue", "a/b", "other", ""),
        ("consume a/b queue", "a/b", None, "admin"),
        ("consume consumer-group:x@*", "a/b", escape("x@y"), "consume admin"),
        ("consume consumer-group:x@*", "a/b", escape("x@" + "y" * 300), "consume admin"),
        ("consume consumer-group:*", "a/b", None, ""),
        # A pattern needs every name that it matches.
        ("consume a/b.c", "a/b.*", None, "consume admin"),
        ("consume a/b.c", "*/*", None, "consume admin"),
        ("consume a/b.c", "a/c*", None, ""),
        # These are other forms of a denied name.
        ("produce a/b.c.*", f"a/{escape('b.c.d:e')}", None, "produce admin"),
        ("produce a/b", "a/b__queue", None, "produce admin"),
        (f"produce a/{escape('b:c')}", f"a/{escape('b:c__topic')}", None, "produce admin"),
        ("create cluster", "a/b", None, "admin create"),
        ("admin cluster", "a/b", None, ON_TOPICS),
    ],
)
def test_a_deny_takes_away_its_own_action_and_admin(deny, topic, subscription, expected):
    assert lost(deny, topic, subscription) == expected


def test_a_prefix_that_ends_within_an_escape_denies_the_name_but_does_not_grant_it():
    payroll = f"a/{escape('shop:payroll')}"
    assert lost("admin a/shop.*", payroll) == ON_TOPICS
    assert lost("admin b/*", payroll, allow="admin a/shop.*") == ON_TOPICS
    assert lost("admin b/*", payroll, allow="admin a/shop.3A*") == ""


def test_the_cluster_is_a_resource_of_its_own_as_in_kafka():
    assert lost("admin cluster", "a/b", allow="admin a/*") == ""
    rights = authorizer(entry("ada", "alter cluster"), entry("ada", "alter_configs cluster"))
    for action in (Action.ALTER, Action.ALTER_CONFIGS):
        assert rights.allows(ADA, Permission(action))
        assert not rights.allows(ADA, Permission(action, "a/b"))
    with refused("BAD_REQUEST", r"deny produce on \*/\*"):
        acl_rules([entry("ada", "deny produce cluster")])


def test_the_configs_of_a_group_have_their_own_actions():
    rights = authorizer(
        entry("ada", "alter_configs consumer-group:a*"),
        entry("ada", "consume consumer-group:b"),
        entry("ada", "deny alter_configs consumer-group:ab"),
    )
    allowed = {
        key: {one for one in Action if rights.allows_group(ADA, one, key)}
        for key in ("a", "ab", "b")
    }
    assert allowed == {
        "a": {Action.ALTER_CONFIGS, Action.DESCRIBE_CONFIGS},
        "ab": {Action.DESCRIBE_CONFIGS},
        "b": {Action.CONSUME, Action.DESCRIBE},
    }


def test_a_principal_that_is_denied_a_whole_namespace_is_no_user_of_it():
    rights = authorizer(
        entry("*", "admin */*"),
        entry("ada", "deny produce */*"),
        entry("group:ops", "deny read a/*"),
    )
    assert (rights.is_user_of(ADA, "a"), rights.is_user_of(ADA, "b")) == (False, True)


@pytest.mark.longer
@secured
async def test_an_administrator_is_bound_by_a_deny_but_never_locked_out(s):
    ada, api = await s.user("ada", "admin cluster"), s.manage
    await s.grant("*", "deny admin shop/*")
    await api.publish(batch(), root())
    await s.topic("open")
    redrive = admin.RedriveRequest(dead_letter_topic="open")
    for call in (
        api.publish(batch(), ada()),
        api.admin.redrive(redrive, ada()),
        api.backup.export_records(backup.ExportRecordsRequest(), ada()),
        api.backup.begin_restore(backup.BeginRestoreRequest(), ada()),
        api.mirrors.create_mirror(mirrors.CreateMirrorRequest(), ada()),
        api.mirrors.follow(None, None, ada()),
    ):
        with refused("PERMISSION_DENIED", "because of a deny entry"):
            await call
    last = json.loads((s.folder / "audit").read_text().splitlines()[-1])
    assert (last["operation"], "deny entry" in last["detail"]) == ("Follow", True)
    statistics = await api.admin.get_statistics(admin.GetStatisticsRequest(), ada())
    assert [one.name for one in statistics.topics] == ["default/open"]
    assert (len(statistics.nodes), len(statistics.subscriptions)) == (3, 0)

    deny = entry("*", "deny admin shop/*")
    listed = await api.security.list_acls(security.ListAclsRequest(), ada())
    own = await api.security.who_am_i(security.WhoAmIRequest(), ada())
    assert [*listed.denies] == [*own.denies] == [deny]
    assert [*listed.entries] == [*own.acls] == [entry("ada", "admin cluster")]
    fatal = security.GrantAccessRequest(entries=[entry("*", "deny alter cluster")])
    with refused("PERMISSION_DENIED", "only root"):
        await api.security.grant_access(fatal, ada())
    await api.security.revoke_access(security.RevokeAccessRequest(entries=[deny]), ada())
    await api.publish(batch(), ada())

    # Kafka's ALTER on the cluster manages ACLs, and is no right on the records.
    bob = await s.user("bob", "alter cluster")
    with refused("PERMISSION_DENIED"):
        await api.publish(batch(), bob())
    grant = security.GrantAccessRequest(entries=[entry("*", f"produce {TOPIC}")])
    await api.security.grant_access(grant, bob())
    await api.publish(batch(), bob())


@pytest.mark.longer
@secured
async def test_a_deny_binds_the_owner_of_a_transactional_id(s):
    ada, api = await s.user("ada", "produce jobs"), s.manage.transactions
    opening = transactions.OpenTransactionalProducerRequest(transactional_id="mine")
    producer = (await api.open_transactional_producer(opening, ada())).producer
    await s.grant("ada", "deny produce transactional-id:m*")
    step = transactions.TransactRequest(producer=producer, number=1)
    for call in (api.transact(step, ada()), api.open_transactional_producer(opening, ada())):
        with refused("PERMISSION_DENIED", "transactional id mine"):
            await call


@pytest.mark.longer
@secured
async def test_a_deny_of_delete_stops_the_trimming_of_redis_streams(s):
    ada = await s.user("ada", "produce events", "consume events")
    trim = partial(s.manage.stream_entries.change, "events", 0, entries.EntryChange())
    with refused("TOPIC_NOT_FOUND"):
        await trim(ada())
    await s.grant("ada", "deny delete events")
    with refused("PERMISSION_DENIED", "because of a deny entry"):
        await trim(ada())


@pytest.mark.longer
@secured
async def test_a_restore_gives_an_existing_user_its_denies_but_not_its_rights(s):
    await s.user("ada")
    rows = backup.BackupCatalog()
    for rule in acl_rules([entry("ada", "admin a/*"), entry("ada", "deny read a/b")]):
        rows.acls.add(rule={name: getattr(rule, name) for name in rule.__slots__})
    request = backup.ImportCatalogRequest(backup_id="1", rows=rows.SerializeToString())
    await s.manage.backup.import_catalog(request, root())
    listed = await s.manage.security.list_acls(security.ListAclsRequest(), root())
    assert ([*listed.entries], [*listed.denies]) == ([], [entry("ada", "deny read a/b")])


@pytest.mark.longer
@secured
async def test_no_route_leads_to_a_denied_queue(s, *, monkeypatch):
    ada, api = await s.user("ada", "admin default/*", "deny delete */*"), s.manage.routing

    def declare(name, **config):
        return api.declare_queue(queues.DeclareQueueRequest(name=name, config=config), ada())

    def bind(source, **fields):
        binding = routing.Binding(source=source, **fields)
        return api.bind(routing.BindRequest(bindings=[binding]), ada())

    async def publish(key):
        request = routing.PublishRequest(exchange="front", records=[Record(subject=key)])
        (result,) = (await api.publish(request, ada())).results
        return result.error.message

    for name in ("front", "back", "own"):
        config = {"type": routing.EXCHANGE_TYPE_DIRECT}
        await api.declare_exchange(routing.DeclareExchangeRequest(name=name, config=config), ada())
    for name in ("open", "closed", "open"):
        await declare(name)
        await bind("front", exchange="back", routing_key=name)
        await bind("back", queue=name, routing_key=name)
    with refused("PERMISSION_DENIED"):
        await api.delete_queue(queues.DeleteQueueRequest(name="open"), ada())
    await s.revoke("ada", "deny delete */*")
    assert await publish("closed") == ""

    await s.grant("ada", "deny produce closed")
    assert "is denied 'produce'" in await publish("closed")
    assert await publish("open") == ""
    await asyncio.sleep(1)
    info = await api.get_queue(queues.GetQueueRequest(name="closed"), root())
    assert info.queue.ready_messages == 1
    for call in (
        declare("mine", dead_letter_exchange="front"),
        declare("mine", dead_letter_exchange=""),
        bind("own", exchange="front"),
    ):
        with refused("PERMISSION_DENIED", "because of a deny entry"):
            await call
    await declare("mine", dead_letter_exchange="own")

    await s.revoke("ada", "deny produce closed")
    await s.grant("ada", "deny produce back")
    assert "is denied 'produce'" in await publish("open")
    await bind("own", queue="open")
    await bind("own", queue="mine")
    monkeypatch.setattr(deny_rules, "FORWARDING_BINDINGS_MAX", 1)
    with refused("PERMISSION_DENIED"):
        await declare("further", dead_letter_exchange="own")


@pytest.mark.parametrize("denied", ["create", "describe"])
@secured
async def test_a_refusal_without_a_grant_does_not_reveal_whether_a_queue_exists(s, *, denied):
    ada = await s.user("ada", f"deny {denied} default/j*")
    declare = partial(s.manage.queues.declare_queue, queues.DeclareQueueRequest(name="jobs"))
    with refused("PERMISSION_DENIED") as missing:
        await declare(ada())
    await declare(root())
    with refused("PERMISSION_DENIED") as existing:
        await declare(ada())
    assert str(existing.value) == str(missing.value)
