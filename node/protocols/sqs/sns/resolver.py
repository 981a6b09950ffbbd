"""Finds topics by their ARNs, and has what the operations on topics and subscriptions share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import orjson

from node.api.auth.permissions import ANONYMOUS
from node.api.exchanges.sns import TOPIC_NAME, SnsTopic, arn_prefix
from node.protocols.sqs.call import SqsCall
from node.protocols.sqs.errors import SqsError
from node.protocols.sqs.listings import name_in
from node.protocols.sqs.resolver import QueueResolver
from node.protocols.sqs.sns.errors import invalid, no_such_topic

PAGE_SIZE = 100
_ARN_PARTS = 6


class TopicResolver:
    """As for queues, it ignores the region of an ARN."""

    def __init__(self, queues: QueueResolver, region: str) -> None:
        self.queues = queues
        self._prefix = arn_prefix(region, queues.account)
        self._iam_prefix = f"arn:aws:iam::{queues.account}:"
        self.root_arn = f"{self._iam_prefix}root"

    def arn(self, name: str) -> str:
        return self._prefix + name

    def caller_arn(self, call: SqsCall) -> str:
        """Names the caller as IAM would. One without a login is the account's root user."""
        principal = call.context.principal
        return (
            self.root_arn if principal is ANONYMOUS else f"{self._iam_prefix}user/{principal.name}"
        )

    async def topic_of(self, call: SqsCall, parameter: str = "TopicArn") -> SnsTopic:
        """Raises SnsError."""
        arn = required(call, parameter)
        if (topic := await self.find(arn, call, parameter)) is None:
            raise no_such_topic(self.queues.account_problem(arn_parts(arn, parameter)[4]))
        return topic

    async def find(self, arn: str, call: SqsCall, parameter: str = "TopicArn") -> SnsTopic | None:
        """Raises SnsError if the text is no ARN."""
        _, _, service, _, account, name = arn_parts(arn, parameter)
        if service != "sns" or self.queues.account_problem(account):
            return None
        if not TOPIC_NAME.fullmatch(name):
            return None
        return await self.queues.api.routing.sns.topic(name, call.context)


class TopicOperations:
    """Is the base of the classes that serve operations, each in a method of its name."""

    def __init__(self, resolver: TopicResolver) -> None:
        self._resolver = resolver
        self._api = resolver.queues.api
        self._sns = self._api.routing.sns
        self._account = resolver.queues.account


def required(call: SqsCall, name: str) -> Any:
    if name not in call.parameters:
        raise invalid(f"{name} Reason: no value for required parameter")
    return call.parameters[name]


def arn_parts(arn: str, parameter: str) -> list[str]:
    parts = arn.split(":", _ARN_PARTS - 1)
    if len(parts) < _ARN_PARTS:
        reason = f"An ARN must have at least {_ARN_PARTS} elements, not {len(parts)}"
        raise invalid(f"{parameter} Reason: {reason}")
    if parts[0] != "arn":
        raise invalid(f"{parameter} Reason: An ARN must start with arn:")
    return parts


def page_start(call: SqsCall) -> str:
    try:
        return name_in(call.parameters.get("NextToken", ""))
    except SqsError:
        raise invalid("NextToken") from None


def is_json_object(text: str) -> bool:
    return isinstance(_meaning(text), dict)


def includes(current: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Returns whether the wanted attributes are set already. Policies are compared as JSON."""
    return all(
        _meaning(value) == _meaning(current.get(name, ""))
        if name.endswith("Policy")
        else value == current.get(name, "")
        for name, value in wanted.items()
    )


def merged(current: Mapping[str, str], changes: Mapping[str, str]) -> dict[str, str]:
    """An empty value removes an attribute."""
    return {name: value for name, value in {**current, **changes}.items() if value}


def _meaning(text: str) -> object:
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError:
        return text
