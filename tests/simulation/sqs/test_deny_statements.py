"""Checks that a Policy is refused if it denies something that the broker would allow."""

import json

import pytest

from node.base import deny_statements
from node.base.rpc.errors import RequestRefused
from node.definitions.parse.file import read_definitions
from node.protocols.amqp import methods as m
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from quorumq.v1.routing_pb2 import DeclareExchangeRequest
from tests.simulation.amqp.client import closes
from tests.simulation.amqp.harness import with_amqp
from tests.simulation.sqs.harness import ACCOUNT, fails, with_sqs
from tests.simulation.sqs.sns_harness import refused, with_sns

DENY = {"Effect": "Deny", "Principal": "*", "Action": "*"}
# This is the statement of the AWS CDK's enforceSSL.
TLS_ONLY = DENY | {"Condition": {"Bool": {"aws:SecureTransport": "false"}}}


def policy(statements):
    return json.dumps({"Version": "2012-10-17", "Statement": statements})


@pytest.mark.parametrize(
    "statements",
    [
        DENY,
        [TLS_ONLY, DENY],
        [DENY | {"Condition": {"ArnNotEquals": {"aws:SourceArn": "arn:aws:sns:::t"}}}],
        [DENY | {"Condition": {"Bool": {"aws:SecureTransport": "true"}}}],
        [DENY | {"Condition": {"Bool": {"aws:SecureTransport": [False, True]}}}],
        [DENY | {"Condition": {"Bool": 1}}],
        [DENY | {"Condition": []}],
    ],
)
@with_sqs
async def test_a_queue_refuses_a_deny_statement(sqs, *, statements):
    with fails("InvalidAttributeValue", "Deny"):
        await sqs.create("jobs", Policy=policy(statements))
    await sqs.create("jobs")
    with fails("InvalidAttributeValue", "Deny"):
        await sqs.set("jobs", Policy=policy(statements))
    assert await sqs.attributes("jobs", "Policy") == {}


@with_sqs
async def test_a_queue_stores_statements_that_allow_or_only_demand_tls(sqs):
    narrower = {"BoolIfExists": {"aws:securetransport": [False]}, "Bool": {"aws:Other": "false"}}
    text = policy([TLS_ONLY, DENY | {"Condition": narrower}, DENY | {"Effect": "Allow"}, 7])
    await sqs.create("jobs", Policy=text)
    assert await sqs.attributes("jobs", "Policy") == {"Policy": text}


@with_sqs
async def test_a_queue_with_an_earlier_deny_statement_stays_usable(sqs, *, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(deny_statements, "_unenforced", lambda _text: [])
        await sqs.create("jobs", Policy=policy([DENY]))
    await sqs.create("jobs", Policy=policy([DENY]))
    await sqs.set("jobs", Policy=policy([DENY, TLS_ONLY]))
    permission = {"Label": "a", "AWSAccountIds": [ACCOUNT], "Actions": ["SendMessage"]}
    await sqs.call("AddPermission", "jobs", **permission)
    with fails("InvalidAttributeValue", "Deny"):
        await sqs.set("jobs", Policy=policy([DENY | {"Action": "sqs:SendMessage"}]))


@with_sns
async def test_a_topic_refuses_a_deny_statement(sns):
    with refused("InvalidParameter", "Deny"):
        await sns.create("t", Policy=policy([DENY]))
    await sns.create("t", Policy=policy([TLS_ONLY]))
    with refused("InvalidParameter", "Deny"):
        await sns.call(
            "SetTopicAttributes", "t", AttributeName="Policy", AttributeValue=policy(DENY)
        )


async def declare_exchange(sns, document):
    arguments = json.dumps({"x-sns-attributes": {"Policy": document}})
    config = {"type": "EXCHANGE_TYPE_FANOUT", "durable": True, "arguments_json": arguments}
    request = DeclareExchangeRequest(name="t", config=config)
    await sns.sqs.api.routing.declare_exchange(request, sns.sqs.context())


@pytest.mark.parametrize("document", [policy([DENY]), {"Statement": [DENY]}])
@with_sns
async def test_the_arguments_of_an_exchange_cannot_have_a_deny_statement(sns, *, document):
    with pytest.raises(RequestRefused, match="Deny"):
        await declare_exchange(sns, document)
    await declare_exchange(sns, policy([TLS_ONLY]))
    with pytest.raises(RequestRefused, match="Deny"):
        await declare_exchange(sns, document)


@with_sns
async def test_an_exchange_with_an_earlier_deny_statement_can_be_declared(sns, *, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(deny_statements, "_unenforced", lambda _text: [])
        await sns.create("t", Policy=policy([DENY]))
    await declare_exchange(sns, policy([DENY]))
    assert (await sns.attributes("t"))["Policy"] == policy([DENY])


@with_amqp(nodes=1)
async def test_amqp_cannot_add_a_deny_statement_to_an_exchange(cluster):
    channel = await cluster.channel()
    await channel.call(m.ExchangeDeclare(exchange="t", type="fanout"))
    arguments = {"x-sns-attributes": {"Policy": policy([DENY])}}
    with closes("channel", 406, "Deny"):
        await channel.call(m.ExchangeDeclare(exchange="t", type="fanout", arguments=arguments))


def test_a_definitions_file_cannot_give_an_exchange_a_deny_statement():
    arguments = {"x-sns-attributes": {"Policy": policy([DENY])}}
    document = {"exchanges": [{"name": "t", "type": "fanout", "arguments": arguments}]}
    with pytest.raises(InvalidDefinitions, match="Deny"):
        read_definitions(json.dumps(document).encode(), None)
