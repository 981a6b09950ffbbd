"""Serves the operations on topics, their access policies and their tags."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

import orjson

from node.api.exchanges.sns import FIFO_SUFFIX, TOPIC_NAME, SnsTopic, exchange_name, topic_arguments
from node.base.rpc.errors import RequestRefused
from node.protocols.sqs.call import SqsCall
from node.protocols.sqs.errors import quoted
from node.protocols.sqs.listings import token_after
from node.protocols.sqs.permissions import has_label, one_or_many
from node.protocols.sqs.shapes import Parameters
from node.protocols.sqs.sns import topic_attributes
from node.protocols.sqs.sns.errors import SnsError, invalid
from node.protocols.sqs.sns.resolver import (
    PAGE_SIZE,
    TopicOperations,
    includes,
    is_json_object,
    merged,
    page_start,
    required,
)
from node.protocols.sqs.sns.shapes import REQUESTS
from quorumq.v1 import routing_pb2 as pb

_ATTRIBUTES_REASON = "Attributes Reason: "
_NAME_RULE = (
    "must be made up of only uppercase and lowercase ASCII letters, numbers, underscores, and"
    " hyphens, and must be between 1 and 256 characters long."
)
_ACCOUNT = re.compile(r"[0-9]{12}")
_ACTIONS = {*REQUESTS, "Receive", "GetDataProtectionPolicy", "PutDataProtectionPolicy", "*"}

_Texts = Mapping[str, str]


class Topics(TopicOperations):
    """Keeps a topic's attributes and tags in the arguments of its exchange."""

    async def create_topic(self, call: SqsCall) -> Parameters:
        name = call.parameters.get("Name", "")
        wanted = _creation_attributes(name, call.parameters)
        tags = topic_attributes.with_tags({}, call.parameters.get("Tags", []))
        # Many applications create their topics at every start, which needs no right to change them.
        topic = await self._sns.topic(name, call.context)
        if topic is None:
            topic_attributes.refuse_deny(wanted, stored={})
            await self._declare(name, merged({}, wanted), tags, call)
            topic = await self._sns.topic(name, call.context)
        if topic is None:
            raise invalid("Topic Name Reason: An exchange of another kind has this name")
        if not includes(topic_attributes.UNSET_VALUES | self._attributes(topic), wanted):
            raise invalid(f"{_ATTRIBUTES_REASON}Topic already exists with different attributes")
        if not tags.items() <= topic.tags.items():
            raise invalid("Tags Reason: Topic already exists with different tags")
        call.warnings += topic_attributes.without_effect(wanted)
        return {"TopicArn": self._resolver.arn(name)}

    async def _declare(self, name: str, attributes: _Texts, tags: _Texts, call: SqsCall) -> None:
        config = pb.ExchangeConfig(
            type=pb.EXCHANGE_TYPE_FANOUT,
            durable=True,
            arguments_json=topic_arguments(name, attributes, tags),
        )
        request = pb.DeclareExchangeRequest(
            name=exchange_name(name), namespace=call.context.namespace, config=config
        )
        try:
            await self._api.routing.declare_exchange(request, call.context)
        except RequestRefused as refused:
            if refused.reason != "ALREADY_EXISTS":
                raise

    async def delete_topic(self, call: SqsCall) -> None:
        if topic := await self._resolver.find(required(call, "TopicArn"), call):
            exchange = topic.exchange
            request = pb.DeleteExchangeRequest(name=exchange.name, namespace=exchange.namespace)
            await self._api.routing.delete_exchange(request, call.context)

    async def list_topics(self, call: SqsCall) -> Parameters:
        topics = await self._sns.topics(call.context, page_start(call), PAGE_SIZE + 1)
        listed = [{"TopicArn": self._resolver.arn(topic.name)} for topic in topics[:PAGE_SIZE]]
        if len(topics) <= PAGE_SIZE:
            return {"Topics": listed}
        return {"Topics": listed, "NextToken": token_after(topics[PAGE_SIZE - 1].exchange.name)}

    async def get_topic_attributes(self, call: SqsCall) -> Parameters:
        topic = await self._resolver.topic_of(call)
        attributes = self._attributes(topic) | {
            "TopicArn": self._resolver.arn(topic.name),
            "Owner": self._account,
            "SubscriptionsConfirmed": str(self._sns.subscription_count(topic)),
            "SubscriptionsPending": "0",
            "SubscriptionsDeleted": "0",
        }
        return {"Attributes": attributes}

    async def set_topic_attributes(self, call: SqsCall) -> None:
        name = required(call, "AttributeName")
        await self._set(call, name, lambda _topic: call.parameters.get("AttributeValue", ""))

    async def add_permission(self, call: SqsCall) -> None:
        def with_statement(topic: SnsTopic) -> str:
            policy, statements = self._policy(topic)
            added = _statement(call, self._resolver.arn(topic.name))
            if any(has_label(statement, added["Sid"]) for statement in statements):
                raise invalid("Statement already exists")
            return orjson.dumps(policy | {"Statement": [*statements, added]}).decode()

        await self._set(call, "Policy", with_statement)

    async def remove_permission(self, call: SqsCall) -> None:
        def without_statement(topic: SnsTopic) -> str:
            policy, statements = self._policy(topic)
            kept = [one for one in statements if not has_label(one, required(call, "Label"))]
            return orjson.dumps(policy | {"Statement": kept}).decode()

        await self._set(call, "Policy", without_statement)

    async def list_tags_for_resource(self, call: SqsCall) -> Parameters:
        topic = await self._resource(call)
        return {"Tags": [{"Key": key, "Value": value} for key, value in topic.tags.items()]}

    async def tag_resource(self, call: SqsCall) -> Parameters:
        def change(topic: SnsTopic) -> tuple[_Texts, _Texts]:
            return topic.attributes, topic_attributes.with_tags(topic.tags, required(call, "Tags"))

        await self._change(call, self._resource, change)
        return {}

    async def untag_resource(self, call: SqsCall) -> Parameters:
        def change(topic: SnsTopic) -> tuple[_Texts, _Texts]:
            keys = required(call, "TagKeys")
            return topic.attributes, {k: value for k, value in topic.tags.items() if k not in keys}

        await self._change(call, self._resource, change)
        return {}

    async def _resource(self, call: SqsCall) -> SnsTopic:
        with suppress(SnsError):
            return await self._resolver.topic_of(call, "ResourceArn")
        raise SnsError("ResourceNotFound", "Resource does not exist")

    async def _set(self, call: SqsCall, name: str, value_for: Callable[[SnsTopic], str]) -> None:
        def change(topic: SnsTopic) -> tuple[_Texts, _Texts]:
            changes = {
                name: topic_attributes.checked(name, value_for(topic), is_fifo=topic.is_fifo)
            }
            topic_attributes.refuse_deny(changes, stored=topic.attributes)
            call.warnings += topic_attributes.without_effect(changes)
            return merged(topic.attributes, changes), topic.tags

        await self._change(call, self._resolver.topic_of, change)

    async def _change(
        self,
        call: SqsCall,
        find: Callable[[SqsCall], Awaitable[SnsTopic]],
        change: Callable[[SnsTopic], tuple[_Texts, _Texts]],
    ) -> None:
        """Stores the attributes and tags that `change` returns, until no other call intervenes."""
        while True:
            topic = await find(call)
            if await self._sns.change_topic(topic, *change(topic), call.context):
                return

    def _attributes(self, topic: SnsTopic) -> dict[str, str]:
        arn = self._resolver.arn(topic.name)
        defaults = topic_attributes.defaults(arn, self._account, is_fifo=topic.is_fifo)
        return {**defaults, **topic.attributes}

    def _policy(self, topic: SnsTopic) -> tuple[Parameters, list[Any]]:
        text = self._attributes(topic)["Policy"]
        policy = orjson.loads(text) if is_json_object(text) else {}
        statements = policy.get("Statement", [])
        return policy, statements if isinstance(statements, list) else [statements]


def _creation_attributes(name: str, parameters: Parameters) -> dict[str, str]:
    """Checks a new topic's name and attributes. The name alone records that it is a FIFO topic."""
    given = dict(parameters.get("Attributes", {}))
    fifo = given.pop("FifoTopic", "false").lower()
    if fifo not in ("true", "false"):
        text = f"FifoTopic: Invalid value [{quoted(fifo)}]. Must be true or false."
        raise invalid(_ATTRIBUTES_REASON + text)
    is_fifo = fifo == "true"
    if not TOPIC_NAME.fullmatch(name) or name.endswith(FIFO_SUFFIX) != is_fifo:
        subject = "Fifo Topic names must end with .fifo and" if is_fifo else "Topic names"
        raise SnsError("InvalidParameter", f"{subject} {_NAME_RULE}")
    if parameters.get("DataProtectionPolicy"):
        raise invalid("DataProtectionPolicy Reason: data protection policies are not supported")
    if not is_fifo and given.get("ContentBasedDeduplication", "").lower() == "false":
        del given["ContentBasedDeduplication"]
    return {
        key: topic_attributes.checked(key, value, is_fifo=is_fifo, prefix=_ATTRIBUTES_REASON)
        for key, value in given.items()
    }


def _statement(call: SqsCall, topic_arn: str) -> Parameters:
    label = required(call, "Label")
    accounts = required(call, "AWSAccountId")
    actions = required(call, "ActionName")
    if not accounts or not all(map(_ACCOUNT.fullmatch, accounts)):
        raise invalid("AWSAccountId Reason: An account has 12 digits")
    if not actions or not _ACTIONS.issuperset(actions):
        raise invalid("Policy statement action out of service scope!")
    return {
        "Sid": label,
        "Effect": "Allow",
        "Principal": {"AWS": one_or_many([f"arn:aws:iam::{one}:root" for one in accounts])},
        "Action": one_or_many([f"SNS:{action}" for action in actions]),
        "Resource": topic_arn,
    }
