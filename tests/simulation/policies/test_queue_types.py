"""Tests which types of queues a policy matches, and the keys whose effect depends on the type."""

import asyncio

import pytest

from node.messaging.policies.service import PolicyService
from node.protocols.amqp import methods as m
from node.protocols.rabbitmq_json.items import Definition
from node.protocols.rabbitmq_json.policy_json import policy_item, policy_of
from node.store.metadata.policies.matching import stored_policy
from quorumq.v1 import policies_pb2 as pb
from quorumq.v1.queues_pb2 import DEAD_LETTER_STRATEGY_AT_LEAST_ONCE
from tests.simulation.amqp import streams
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.api.adapters import ANYONE, api_of
from tests.simulation.policies.harness import effective, impact_of, set_policy

TYPES = ("classic", "quorum", "stream")


@with_amqp(nodes=1).extend
async def with_each_type(cluster):
    channel = await cluster.channel()
    for name in TYPES:
        await channel.declare(name, {"x-queue-type": name}, durable=True)
    yield cluster, channel


def parsed(item):
    return policy_of(Definition("the policy", "/", item), "default", "rules", is_operator=False)


async def put(cluster, definition):
    policy = parsed({"pattern": "", "definition": definition})
    request = pb.SetPolicyRequest(policy=policy, allow_data_loss=True)
    await api_of(cluster).policies.set_policy(request, ANYONE)


async def matched(cluster):
    """Returns the types of the queues that have the policy `rules`."""
    found = []
    for name in TYPES:
        request = pb.GetEffectiveSettingsRequest(queue=name)
        response = await api_of(cluster).policies.get_effective_settings(request, ANYONE)
        if response.policy_name == "rules":
            found.append(name)
    return found


@with_each_type
async def test_a_rabbitmq_policy_skips_the_types_that_lack_a_key(cluster, channel):
    await set_policy(cluster, name="lower", priority=-1, dead_letter_exchange="failed")
    for definition, expected in [
        ({"max-length-bytes": 9}, list(TYPES)),
        ({"max-length": 9}, ["classic", "quorum"]),
        ({"max-length": 9, "queue-mode": "lazy"}, ["classic"]),
        ({"delivery-limit": -1}, ["quorum"]),
        ({"dead-letter-strategy": "at-most-once"}, ["quorum"]),
        ({"max-age": "7D", "max-length-bytes": 9}, ["stream"]),
        ({"max-age": "48h", "message-ttl": 9}, []),
    ]:
        await put(cluster, definition)
        assert await matched(cluster) == expected, definition
    settings = await effective(cluster, queue="quorum")
    assert settings["dead_letter_exchange"] == ("failed", "POLICY")


@with_each_type
async def test_a_native_policy_skips_only_the_types_that_have_no_use_for_it(cluster, channel):
    warnings = (await impact_of(cluster, retention_ms=9_000)).warnings
    assert "policy 'rules', with retention_ms, is skipped for quorum queues" in warnings
    for settings, expected in [
        ({"retention_ms": 9_000}, ["stream"]),
        ({"delivery_limit": 3}, ["classic", "quorum"]),
        ({"delivery_limit": 3, "retention_ms": 9_000}, list(TYPES)),
    ]:
        stored = (await set_policy(cluster, **settings)).policy
        assert await matched(cluster) == expected, settings
    assert parsed(policy_item(stored)) == stored


@with_each_type
async def test_any_delivery_limit_replaces_the_default(cluster, channel):
    target = {"dead-letter-exchange": "failed"}
    await put(cluster, target)
    assert (await effective(cluster, queue="quorum"))["delivery_limit"] == (20, "DEFAULT")
    await put(cluster, target | {"delivery-limit": 100_000})
    assert (await effective(cluster, queue="quorum"))["delivery_limit"] == (100_000, "POLICY")
    await put(cluster, target | {"delivery-limit": -1})
    assert "delivery_limit" not in await effective(cluster, queue="quorum")
    await set_policy(cluster, is_operator=True, delivery_limit=50)
    assert (await effective(cluster, queue="quorum"))["delivery_limit"] == (50, "OPERATOR_POLICY")


@with_amqp(nodes=1)
async def test_a_high_declared_delivery_limit_yields_only_to_a_lower_one(cluster):
    channel = await cluster.channel()
    for name in ("replicated", "exclusive"):
        await channel.declare(name, {"x-delivery-limit": 50_000}, exclusive=name == "exclusive")
        assert (await effective(cluster, queue=name))["delivery_limit"] == (50_000, "OWN")
    await channel.declare("q", {"x-queue-type": "quorum", "x-delivery-limit": 50_000})
    for limit, expected in [
        (60_000, (50_000, "OWN")),
        (-1, (50_000, "OWN")),
        (40_000, (40_000, "POLICY")),
        (3, (3, "POLICY")),
    ]:
        await put(cluster, {"delivery-limit": limit})
        assert (await effective(cluster, queue="q"))["delivery_limit"] == expected


@with_each_type
async def test_a_consumer_timeout_applies_to_a_stream(cluster, channel):
    await put(cluster, {"consumer-timeout": 1_000})
    channel.publish("stream", b"held")
    await streams.consume(channel, queue="stream")
    await channel.take()
    await asyncio.sleep(5)
    with closes("channel", 406, "timed out"):
        await channel.call(m.BasicQos(prefetch_count=1))


@with_each_type
async def test_a_strategy_without_its_conditions_causes_a_warning(cluster, channel):
    impact = await impact_of(cluster, dead_letter_strategy=DEAD_LETTER_STRATEGY_AT_LEAST_ONCE)
    assert any("at-least-once needs" in one for one in impact.warnings)


@pytest.mark.parametrize("strategy", ["at-least-once", "at-most-once"])
def test_a_strategy_that_an_earlier_release_ignored_takes_effect(strategy):
    old = pb.Policy(ignored_keys_json=f'{{"dead-letter-strategy": "{strategy}"}}')
    policy = stored_policy("policy", "default/rules", old.SerializeToString())
    assert policy.settings.HasField("dead_letter_strategy") == (strategy == "at-least-once")
    assert policy_item(policy)["definition"] == {"dead-letter-strategy": strategy}


@with_each_type
async def test_a_new_rule_asks_before_it_takes_a_dead_letter_exchange(
    cluster, channel, *, monkeypatch
):
    def without_rule(service, policy, prepare=PolicyService.prepare):
        """Stores a policy as releases before 0.5.0 did."""
        prepare(service, policy)
        policy.ClearField("matching")

    definition = {"dead-letter-exchange": "amq.fanout", "delivery-limit": 5}
    with monkeypatch.context() as patch:
        patch.setattr(PolicyService, "prepare", without_rule)
        await put(cluster, definition)
    assert await matched(cluster) == ["classic", "quorum"]
    policy = parsed({"pattern": "", "definition": definition})
    request = pb.SetPolicyRequest(policy=policy, validate_only=True)
    impact = (await api_of(cluster).policies.set_policy(request, ANYONE)).impact
    assert impact.may_delete_data
    assert [one.queue for one in impact.resources] == ["classic"]
