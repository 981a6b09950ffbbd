"""Checks the administration of ACLs, SCRAM credentials and quotas, and what these then allow."""

import asyncio
import hashlib
import json

import pytest
from kafka.protocol import admin as wire
from kafka.protocol.metadata import MetadataRequest

from cluster import features
from node.api.auth.credentials import Origin, Password
from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.protocols.kafka.admin.acl_bindings import (
    ALLOW,
    ANY,
    DENY,
    LITERAL,
    MATCH,
    PREFIXED,
    Binding,
    Operation,
    Resource,
    binding_of,
    rule_of,
)
from node.protocols.kafka.errors import KafkaCode as Code
from node.protocols.kafka.errors import KafkaRefused
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import security_pb2 as pb
from tests.simulation.api.secured import caller, refused, root
from tests.simulation.groups.harness import SimulatedMember
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.kafka.test_logins import PASSWORD, denials, plain, scram, with_kafka_logins

SHA_256, SHA_512 = 1, 2


def binding(text, pattern=LITERAL, principal="User:ada"):
    """Parses a binding such as `READ TOPIC orders` or `DENY ALL GROUP billing`."""
    operation, kind, name = text.removeprefix("DENY ").split()
    effect = DENY if text.startswith("DENY ") else ALLOW
    return Binding(Resource[kind], name, pattern, principal, "*", Operation[operation], effect)


def selection(kind=ANY, name=None, pattern=ANY, operation=ANY):
    return {
        "resource_type_filter": kind,
        "resource_name_filter": name,
        "pattern_type_filter": pattern,
        "principal_filter": None,
        "host_filter": None,
        "operation": operation,
        "permission_type": ANY,
    }


async def create(client, *bindings, version=3):
    fields = [one._asdict() for one in bindings]
    creations = [
        wire.CreateAclsRequest.AclCreation(resource_pattern_type=one.pop("pattern_type"), **one)
        for one in fields
    ]
    response = await client.call(wire.CreateAclsRequest(creations=creations), version)
    return [result.error_code for result in response.results]


async def described(client, version=3, **wanted):
    response = await client.call(wire.DescribeAclsRequest(**selection(**wanted)), version)
    return response.error_code or {
        Binding(r.resource_type, r.resource_name, r.pattern_type, *fields)
        for r in response.resources
        for fields in ((a.principal, a.host, a.operation, a.permission_type) for a in r.acls)
    }


async def deleted(client, **wanted):
    filters = [wire.DeleteAclsRequest.DeleteAclsFilter(**selection(**wanted))]
    (result,) = (await client.call(wire.DeleteAclsRequest(filters=filters), 3)).filter_results
    rows = result.matching_acls
    return result.error_code or {Binding(*(getattr(r, f) for f in Binding._fields)) for r in rows}


def upsertion(mechanism, password=PASSWORD, name="ada", iterations=4_096):
    digest = "sha256" if mechanism == SHA_256 else "sha512"
    return wire.AlterUserScramCredentialsRequest.ScramCredentialUpsertion(
        name=name,
        mechanism=mechanism,
        iterations=iterations,
        salt=b"salt",
        salted_password=hashlib.pbkdf2_hmac(digest, password.encode(), b"salt", iterations),
    )


async def alter(client, *upsertions, delete=()):
    kind = wire.AlterUserScramCredentialsRequest
    deletions = [kind.ScramCredentialDeletion(name="ada", mechanism=one) for one in delete]
    response = await client.call(kind(upsertions=list(upsertions), deletions=deletions), 0)
    return [result.error_code for result in response.results]


async def credentials(client, *names):
    kind = wire.DescribeUserScramCredentialsRequest
    response = await client.call(kind(users=[kind.UserName(name=n) for n in names] or None), 0)
    return response.error_code or {
        one.user: one.error_code or {i.mechanism: i.iterations for i in one.credential_infos}
        for one in response.results
    }


async def set_retention(client, topic):
    return await set_config(client, 2, topic, "retention.ms", "60000")


async def set_config(client, resource_type, resource, name, value):
    kind = wire.IncrementalAlterConfigsRequest.AlterConfigsResource
    config = kind.AlterableConfig(name=name, config_operation=0, value=value)
    resources = [kind(resource_type=resource_type, resource_name=resource, configs=[config])]
    response = await client.call(wire.IncrementalAlterConfigsRequest(resources=resources), 1)
    return response.responses[0].error_code


async def as_root(cluster):
    return (await plain(cluster, ":token", ROOT_TOKEN))[0]


async def token_of(setup, user="ada"):
    request = pb.CreateTokenRequest(user=user)
    return (await setup.manage.security.create_token(request, root())).secret


@pytest.mark.parametrize(
    ("given", "stored"),
    [
        (binding("READ TOPIC orders"), "read default/orders"),
        (binding("WRITE TOPIC *"), "produce */*"),
        (binding("ALL TOPIC shop/or", PREFIXED), "admin shop/or*"),
        (binding("DELETE TOPIC default/", PREFIXED), "delete default/*"),
        (binding("CREATE TOPIC _a.b", PREFIXED), "create default/.5Fa.2Eb*"),
        (binding("DESCRIBE_CONFIGS TOPIC _x"), "describe_configs default/.5Fx.esc"),
        (binding("READ GROUP a/b@c", principal="Group:ops"), "consume consumer-group:a/b@c"),
        (binding("DESCRIBE GROUP *", principal="User:oidc:x"), "describe consumer-group:*"),
        (binding("DELETE GROUP *", PREFIXED), "delete consumer-group:**"),
        (binding("WRITE TRANSACTIONAL_ID a/b-", PREFIXED), "produce transactional-id:a/b-*"),
        (binding("IDEMPOTENT_WRITE CLUSTER kafka-cluster"), "idempotent_write "),
        (binding("CLUSTER_ACTION CLUSTER kafka-cluster"), "cluster_action "),
        (binding("DENY ALTER CLUSTER kafka-cluster", principal="User:*"), "alter "),
        (binding("DENY ALTER_CONFIGS GROUP g", PREFIXED), "alter_configs consumer-group:g*"),
    ],
)
def test_a_binding_reads_back_as_it_was_created(given, stored):
    rule = rule_of(given)
    assert (f"{rule.action.name.lower()} {rule.topic}", binding_of(rule)) == (stored, given)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (binding("READ TOPIC t")._replace(permission_type=ANY), "ALLOW or DENY"),
        (binding("READ TOPIC t")._replace(host="10.0.0.1"), "limited to a host"),
        (binding("WRITE TOPIC t")._replace(resource_type=6), "only topics, groups"),
        (binding("READ TRANSACTIONAL_ID t"), "transactional id ACL can have"),
        (binding("READ TOPIC t", MATCH), "LITERAL or PREFIXED"),
        (binding("READ CLUSTER kafka-cluster"), "can have are ALL"),
        (binding("ALL CLUSTER other"), "cannot be stored"),
        (binding("READ GROUP g*"), "cannot be stored"),
        (binding("READ TOPIC t*"), "not a topic name"),
        (binding("READ TOPIC */", PREFIXED), "cannot be stored"),
        (binding("READ TOPIC t", principal="*"), "a principal is User:NAME"),
        (binding("READ TOPIC t", principal="User:CN=ada"), "distinguished name"),
        (binding("READ TOPIC t", principal="User:ad*"), "not a user name"),
    ],
)
def test_a_binding_is_refused_rather_than_widened(given, reason):
    with pytest.raises(KafkaRefused, match=reason):
        rule_of(given)


@pytest.mark.longer
@with_kafka_logins
async def test_filters_select_the_entries_of_every_protocol(cluster, setup):
    client = await as_root(cluster)
    exact, prefix = binding("READ TOPIC orders"), binding("WRITE TOPIC or", PREFIXED)
    every, group = binding("DESCRIBE TOPIC *"), binding("READ GROUP orders")
    wrong = exact._replace(host="10.0.0.1")
    codes = await create(client, exact, wrong, prefix, every, group, exact, version=1)
    assert codes == [0, Code.INVALID_REQUEST, 0, 0, 0, 0]
    await setup.grant("ada", "consume orders", "consume other queue")
    for version in (1, 2, 3):
        assert await described(client, version) == {exact, prefix, every, group}
    assert await described(client, name="orders") == {exact, group}
    topic = {"kind": Resource.TOPIC, "name": "orders", "pattern": MATCH}
    assert await described(client, **topic) == {exact, prefix, every}
    assert await described(client, pattern=0) == Code.INVALID_REQUEST

    ada, _ = await plain(cluster, "ada", await token_of(setup))
    denied = Code.CLUSTER_AUTHORIZATION_FAILED
    assert await described(ada) == await deleted(ada) == await credentials(ada) == denied
    assert await create(ada, exact) == await alter(ada, upsertion(SHA_256)) == [denied]
    assert len(denials(setup)) == 1 + 5  # The first grant did not find the user.

    assert await deleted(client, operation=Operation.READ, **topic) == {exact}
    assert await deleted(client) == {prefix, every, group}
    left = await setup.manage.security.list_acls(pb.ListAclsRequest(), root())
    assert [entry.subscription for entry in left.entries] == ["queue"]


@pytest.mark.longer
@with_kafka_logins
async def test_bindings_allow_no_more_than_in_kafka(cluster, setup):
    client, topic = await as_root(cluster), "default/orders"
    await create(
        client,
        binding("CREATE CLUSTER kafka-cluster"),
        binding("IDEMPOTENT_WRITE CLUSTER kafka-cluster"),
        binding("READ TOPIC orders"),
        binding("READ GROUP bill@", PREFIXED),
    )
    token = await token_of(setup)
    (ada, _), context, api = await plain(cluster, "ada", token), caller(token), setup.manage
    for name in ("orders", "other"):
        await ada.create_topic(name)
    asked = MetadataRequest(
        topics=None,
        include_cluster_authorized_operations=True,
        include_topic_authorized_operations=True,
    )
    response = await ada.call(asked, 10)
    visible = {Operation.READ, Operation.CREATE, Operation.DESCRIBE, Operation.DESCRIBE_CONFIGS}
    assert {t.name: t.authorized_operations for t in response.topics} == {"orders": visible}
    assert response.authorized_operations == {Operation.CREATE}
    asked = wire.DescribeClusterRequest(include_cluster_authorized_operations=True)
    assert (await ada.call(asked, 1)).authorized_operations == {Operation.CREATE}
    assert (await client.call(asked, 1)).authorized_operations == {5, 7, 8, 9, 10, 11, 12}

    member = SimulatedMember(cluster, "bill@1", topic, context=context)
    await member.enter()
    await member.commit(0)
    await member.leave()
    stranger = SimulatedMember(cluster, "shipping", topic, context=context)
    without_topics = SimulatedMember(cluster, "shipping", context=context)
    without_topics.topics = ()
    delete_topic = admin.DeleteTopicRequest(name=topic)
    for request in (
        stranger.join(),
        without_topics.join(),
        api.groups.delete("bill@1", context()),
        api.admin.delete_topic(delete_topic, context()),
    ):
        with refused("PERMISSION_DENIED"):
            await request
    others = [Permission(Action.CONSUME, topic, "queue"), Permission(Action.PRODUCE, topic)]
    assert await api.security.held_permissions(others, context()) == []
    await create(client, binding("DELETE GROUP bill@1"))
    asked = wire.DescribeGroupsRequest(groups=["bill@1"], include_authorized_operations=True)
    assert (await ada.call(asked, 5)).groups[0].authorized_operations == {3, 6, 8}
    assert await api.groups.delete_offsets("bill@1", [(topic, 0)], context()) == {}
    await api.groups.delete("bill@1", context())


@with_kafka_logins
async def test_a_deny_excludes_even_the_owner_of_a_group(cluster, setup):
    client, topic = await as_root(cluster), "default/orders"
    await client.create_topic("orders")
    everybody, deny = (
        binding("ALL TOPIC *", principal="User:*"),
        binding("DENY READ GROUP bi@l"),
    )
    assert await create(client, everybody, binding("DENY ALTER_CONFIGS TOPIC orders")) == [0, 0]
    token = await token_of(setup)
    (ada, _), context = await plain(cluster, "ada", token), caller(token)
    assert await set_retention(ada, "orders") == Code.TOPIC_AUTHORIZATION_FAILED
    member = SimulatedMember(cluster, "bi@l", topic, context=context)
    await member.enter()
    await member.commit(0)

    assert await create(client, deny) == [0]
    assert await described(client, kind=Resource.GROUP) == {deny}
    await asyncio.sleep(1)
    for request in (member.commit(0), member.join()):
        with refused("PERMISSION_DENIED"):
            await request
    assert await deleted(client, kind=Resource.GROUP) == {deny}
    await asyncio.sleep(1)
    await member.commit(0)


@with_kafka_logins
async def test_denies_hide_configs_and_keep_records_from_a_dead_letter_topic(cluster, setup):
    client = await as_root(cluster)
    for name in ("orders", "dead"):
        await client.create_topic(name)
    await create(client, binding("ALL TOPIC *"), binding("ALTER_CONFIGS GROUP g"))
    ada, _ = await plain(cluster, "ada", await token_of(setup))

    async def codes():
        topic = wire.DescribeConfigsRequest.DescribeConfigsResource(
            resource_type=2, resource_name="orders", configuration_keys=None
        )
        shown = await ada.call(wire.DescribeConfigsRequest(resources=[topic]), 4)
        setting = await set_config(ada, 32, "g", "errors.deadletterqueue.topic.name", "dead")
        return shown.results[0].error_code, setting

    assert await codes() == (0, 0)
    await create(client, binding("DENY DESCRIBE_CONFIGS TOPIC orders"))
    assert await codes() == (Code.TOPIC_AUTHORIZATION_FAILED, 0)
    await create(client, binding("DENY READ TOPIC orders"))
    assert (await codes())[1] in (
        Code.GROUP_AUTHORIZATION_FAILED,
        Code.TOPIC_AUTHORIZATION_FAILED,
    )


@with_kafka_logins
async def test_each_change_of_a_topic_has_its_own_operation(cluster, setup):
    client, topic = await as_root(cluster), "default/orders"
    await client.create_topic("orders")
    await create(client, binding("ALTER TOPIC orders"))
    token = await token_of(setup)
    (ada, _), context, api = await plain(cluster, "ada", token), caller(token), setup.manage
    grow = admin.AlterTopicRequest(name=topic, config={"partitions": 2})
    await api.admin.alter_topic(grow, context())
    grow.update_mask.paths.extend(["partitions", "retention_ms"])
    with refused("PERMISSION_DENIED"):
        await api.admin.alter_topic(grow, context())
    assert await set_retention(ada, "orders") == Code.TOPIC_AUTHORIZATION_FAILED
    await create(client, binding("ALTER_CONFIGS TOPIC orders"), binding("DELETE TOPIC orders"))
    assert await set_retention(ada, "orders") == 0
    await api.admin.delete_topic(admin.DeleteTopicRequest(name=topic), context())


@pytest.mark.longer
@with_kafka_logins
async def test_scram_credentials_are_the_password_of_a_user(cluster, setup):
    client = await as_root(cluster)
    assert await alter(client, upsertion(SHA_512)) == [0]
    assert await credentials(client) == {"ada": {SHA_512: 4_096}}
    assert (await scram(cluster, "ada", PASSWORD, "sha512"))[1] == 0
    assert (await scram(cluster, "ada", PASSWORD))[1] == Code.SASL_AUTHENTICATION_FAILED
    native = RequestContext(origin=Origin, credentials=lambda: Password("ada", PASSWORD))
    who_am_i = setup.manage.security.who_am_i
    assert (await who_am_i(pb.WhoAmIRequest(), native)).principal == "ada"

    assert await alter(client, upsertion(SHA_256, "new", iterations=5_000)) == [0]
    with refused("UNAUTHENTICATED", "password was changed"):
        await who_am_i(pb.WhoAmIRequest(), native)
    assert (await plain(cluster, "ada", "new"))[1] == 0
    found = {"ada": {SHA_256: 5_000, SHA_512: 4_096}, "bob": Code.RESOURCE_NOT_FOUND}
    assert await credentials(client, "ada", "bob") == found
    assert await credentials(client, "ada", "ada") == {"ada": Code.DUPLICATE_RESOURCE}
    wrong = upsertion(SHA_256, iterations=1), upsertion(1, name="root"), upsertion(3, name="c")
    codes = [Code.UNACCEPTABLE_CREDENTIAL] * 2 + [Code.UNSUPPORTED_SASL_MECHANISM]
    assert await alter(client, *wrong) == codes
    assert await alter(client, upsertion(1), delete=[1]) == [Code.DUPLICATE_RESOURCE]
    assert await alter(client, delete=[SHA_256, SHA_512]) == [0]
    assert await alter(client, delete=[SHA_256]) == [Code.RESOURCE_NOT_FOUND]
    assert (await plain(cluster, "ada", "new"))[1] == Code.SASL_AUTHENTICATION_FAILED
    (user,) = (await setup.manage.security.list_users(pb.ListUsersRequest(), root())).users
    assert (user.name, user.has_password) == ("ada", False)
    first = json.loads((setup.folder / "audit").read_text().splitlines()[0])
    assert first["operation"] == "AlterScramCredentials"
    assert first["request"] == {"kind": "set SCRAM-SHA-512", "name": "ada"}


async def accepting(cluster, password):
    """Returns the mechanisms with which ada can log in with the password."""
    codes = {
        SHA_256: (await scram(cluster, "ada", password))[1],
        SHA_512: (await scram(cluster, "ada", password, "sha512"))[1],
        "PLAIN": (await plain(cluster, "ada", password))[1],
    }
    return {mechanism for mechanism, code in codes.items() if not code}


@pytest.mark.parametrize(("first", "second"), [(SHA_256, SHA_512), (SHA_512, SHA_256)])
@with_kafka_logins
async def test_a_replaced_password_fits_no_mechanism(cluster, setup, *, first, second):
    client = await as_root(cluster)
    for mechanism in first, second, first:  # The third call repeats the first.
        assert await alter(client, upsertion(mechanism, "old")) == [0]
    assert await accepting(cluster, "old") == {first, second, "PLAIN"}

    assert await alter(client, upsertion(first, "new")) == [0]
    assert await accepting(cluster, "old") == set()
    assert await accepting(cluster, "new") == {first, "PLAIN"}
    assert await alter(client, upsertion(second, "new")) == [0]
    assert await accepting(cluster, "new") == {first, second, "PLAIN"}

    assert await alter(client, upsertion(first, "third")) == [0]
    assert await alter(client, delete=[second]) == [0]
    assert await credentials(client) == {"ada": {first: 4_096}}


@with_kafka_logins
async def test_concurrent_calls_can_replace_both_credentials(cluster, setup):
    one, other = await as_root(cluster), await as_root(cluster)
    assert await alter(one, upsertion(SHA_256), upsertion(SHA_512)) == [0]
    await asyncio.gather(
        alter(one, upsertion(SHA_256, "new")), alter(other, upsertion(SHA_512, "new"))
    )
    assert await accepting(cluster, "new") == {SHA_256, SHA_512, "PLAIN"}


@with_kafka_logins
async def test_an_earlier_machine_version_replaces_one_credential(cluster, setup, *, monkeypatch):
    monkeypatch.setattr(features, "REPLACED_PASSWORDS", features.MACHINE_VERSION + 1)
    client = await as_root(cluster)
    assert await alter(client, upsertion(SHA_256), upsertion(SHA_512)) == [0]
    assert await alter(client, upsertion(SHA_256, "new")) == [0]
    assert await accepting(cluster, PASSWORD) == {SHA_512}


@pytest.mark.longer
def test_the_quotas_of_users_are_the_byte_rates_of_principals():
    entry = wire.AlterClientQuotasRequest.EntryData

    async def set_rate(client, name, value, kind="user", *, validate_only=False):
        change = entry.OpData(key="producer_byte_rate", value=value or 0.0, remove=value is None)
        entries = [
            entry(entity=[entry.EntityData(entity_type=kind, entity_name=name)], ops=[change])
        ]
        request = wire.AlterClientQuotasRequest(entries=entries, validate_only=validate_only)
        return (await client.call(request, 1)).entries[0].error_code

    async def rates(client, match_type=2, match=None):
        kind = wire.DescribeClientQuotasRequest
        component = kind.ComponentData(entity_type="user", match_type=match_type, match=match)
        response = await client.call(kind(components=[component], strict=True), 1)
        return {one.entity[0].entity_name: one.values[0].value for one in response.entries}

    async def scenario(cluster, setup):
        client = await as_root(cluster)
        assert await set_rate(client, "ada", 1_000.0) == await set_rate(client, None, 50.0) == 0
        assert await set_rate(client, "bob", 7.0, validate_only=True) == 0
        for wrong in (("ada", float("nan")), ("ada", 0.5), ("*", 1.0), ("ada", 1.0, "client-id")):
            assert await set_rate(client, *wrong) == Code.INVALID_REQUEST
        assert await rates(client) == {"ada": 1_000, None: 50}
        assert (await rates(client, 0, "ada"), await rates(client, 1)) == (
            {"ada": 1_000},
            {None: 50},
        )
        assert await set_rate(client, None, None) == 0
        (one,) = (await setup.manage.security.list_quotas(pb.ListQuotasRequest(), root())).quotas
        assert (one.quota.principal, one.quota.produce_bytes_per_s) == ("ada", 1_000)

    with_kafka_logins.run(scenario)
