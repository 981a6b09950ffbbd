"""Defines how exchanges and bindings store SNS topics and subscriptions. These formats are stored.

A topic is a fanout exchange. Its recorded arguments have the attributes and the tags.

A subscription is a binding with the argument `x-sns: subscription`, and an argument `x-sns-NAME`
for each attribute. If it has a RedrivePolicy, a binding with `x-sns: redrive:QUEUE` leads to the
dead-letter queue. That one matches no message, but rights and deny entries apply to it.

A restore or an earlier release can store any arguments, so the readers ignore what is invalid.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from node.base.filters.sns_policy import FilterPolicy, PolicyScope
from node.messaging.routing.arguments import SNS_ROLE, arguments_of, stored_arguments
from node.store.metadata.routing.model import (
    PREDECLARED,
    ROUTING_NAME_BYTES_MAX,
    ExchangeKind,
    StoredBinding,
    StoredExchange,
)
from node.store.metadata.topics.names import escape
from node.v1.routing_pb2 import BindingArguments
from quorumq.v1.records_pb2 import HEADER_TYPE_STRING, Header

FIFO_SUFFIX = ".fifo"
TOPIC_NAME = re.compile(r"(?=.{1,256}\Z)[A-Za-z0-9_-]+(\.fifo)?")
TOPIC_ATTRIBUTES = "x-sns-attributes"
SUBSCRIPTION_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
# The queues of other protocols have further characters in their names.
QUEUE_ARN = re.compile(r"arn:aws[a-z-]*:sqs:[\w-]*:\w*:(?P<name>[A-Za-z0-9_.:-]{1,200})", re.ASCII)

_TOPIC_TAGS = "x-sns-tags"
_LONG_NAME = "x-sns-name"
_ATTRIBUTE_PREFIX = f"{SNS_ROLE}-"
_REDRIVE_PREFIX = "redrive:"


def _text_header(name: str, text: str) -> Header:
    return Header(name=name, value=text.encode(), type=HEADER_TYPE_STRING)


_SUBSCRIPTION_ARGUMENTS = stored_arguments([_text_header(SNS_ROLE, "subscription")])


def json_object(text: str | bytes) -> dict[str, Any]:
    """Returns an empty object for any other text."""
    with suppress(ValueError, RecursionError):
        if isinstance(document := json.loads(text), dict):
            return document
    return {}


def texts_in(document: Mapping[str, Any], member: str) -> dict[str, str]:
    """Returns the strings of an object within a JSON object."""
    entries = document.get(member)
    if not isinstance(entries, dict):
        return {}
    return {name: value for name, value in entries.items() if isinstance(value, str)}


# --- topics --------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SnsTopic:
    """Describes a topic. Instances are shared and must not be changed."""

    exchange: StoredExchange
    name: str
    attributes: Mapping[str, str]
    tags: Mapping[str, str]

    @property
    def is_fifo(self) -> bool:
        return self.name.endswith(FIFO_SUFFIX)

    @property
    def deduplicates_content(self) -> bool:
        return self.attributes.get("ContentBasedDeduplication") == "true"

    @property
    def deduplicates_per_group(self) -> bool:
        return self.attributes.get("FifoThroughputScope") == "MessageGroup"


def exchange_name(topic: str) -> str:
    """A topic's name can be one character too long for an exchange."""
    if len(topic) <= ROUTING_NAME_BYTES_MAX:
        return topic
    return f"{topic[:128]}.{hashlib.sha256(topic.encode()).hexdigest()}"


def topic_arguments(
    name: str, attributes: Mapping[str, str], tags: Mapping[str, str], recorded: str = ""
) -> str:
    """Returns the arguments of a topic's exchange, with the other `recorded` ones."""
    arguments = json_object(recorded) | {TOPIC_ATTRIBUTES: attributes, _TOPIC_TAGS: tags}
    if exchange_name(name) != name:
        arguments[_LONG_NAME] = name
    text = json.dumps(arguments, ensure_ascii=False, separators=(",", ":"), sort_keys=True)
    return text.encode(errors="replace").decode()  # JSON can escape a lone surrogate.


@lru_cache(maxsize=256)
def as_topic(exchange: StoredExchange) -> SnsTopic:
    arguments = json_object(exchange.arguments_json)
    name = arguments.get(_LONG_NAME)
    if not (isinstance(name, str) and name.isascii() and exchange_name(name) == exchange.name):
        name = exchange.name
    attributes = texts_in(arguments, TOPIC_ATTRIBUTES)
    return SnsTopic(exchange, name, attributes, texts_in(arguments, _TOPIC_TAGS))


def policy_of(exchange: StoredExchange) -> str:
    """Returns the Policy in the arguments as JSON, even if it was given as a table."""
    attributes = json_object(exchange.arguments_json).get(TOPIC_ATTRIBUTES)
    policy = attributes.get("Policy", "") if isinstance(attributes, dict) else ""
    return policy if isinstance(policy, str) else json.dumps(policy)


def topic_of(exchange: StoredExchange | None) -> SnsTopic | None:
    """Returns None unless SNS can name and use the exchange."""
    if exchange is None or not can_have_subscriptions(exchange) or exchange.is_internal:
        return None
    topic = as_topic(exchange)
    return topic if TOPIC_NAME.fullmatch(topic.name) else None


def can_have_subscriptions(exchange: StoredExchange) -> bool:
    is_declared = exchange.name not in PREDECLARED
    return is_declared and exchange.kind is ExchangeKind.FANOUT and not exchange.is_auto_delete


# --- subscriptions -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Subscription:
    """Holds what routing needs of a subscription's attributes."""

    is_raw: bool
    policy: FilterPolicy | None
    redrive: StoredBinding | None  # what the binding to its dead-letter queue must be

    @classmethod
    def of(cls, binding: StoredBinding) -> Subscription:
        attributes = attributes_of(binding)
        policy = None
        with suppress(ValueError):  # Only a restore can store an unchecked policy.
            policy = filter_policy(attributes)
        is_raw = attributes.get("RawMessageDelivery") == "true"
        return cls(is_raw, policy, _redrive_binding(binding, attributes))


def filter_policy(attributes: Mapping[str, str]) -> FilterPolicy | None:
    """Raises InvalidFilterPolicy, or ValueError for an unknown scope."""
    scope = PolicyScope(attributes.get("FilterPolicyScope", PolicyScope.ATTRIBUTES.value))
    text = attributes.get("FilterPolicy")
    return FilterPolicy.parse(text, scope) if text else None


def dead_letter_arn(redrive_policy: str) -> str:
    arn = json_object(redrive_policy).get("deadLetterTargetArn")
    return arn if isinstance(arn, str) else ""


def is_subscription(binding: StoredBinding) -> bool:
    return bool(binding.sns_attributes) and binding.arguments == _SUBSCRIPTION_ARGUMENTS


def states_subscription(binding: StoredBinding) -> bool:
    """Works like `is_subscription` for a client's binding, which needs no attributes."""
    return binding.arguments == _SUBSCRIPTION_ARGUMENTS


def redriven_queue(arguments: bytes) -> str | None:
    """Returns the subscribed queue if a binding with these arguments and with attributes leads to
    the dead-letter queue of a subscription."""
    headers = arguments_of(arguments)
    role = headers[0].value.decode(errors="replace") if len(headers) == 1 else ""
    return role.removeprefix(_REDRIVE_PREFIX) if role.startswith(_REDRIVE_PREFIX) else None


def attributes_of(binding: StoredBinding) -> dict[str, str]:
    return {
        header.name.removeprefix(_ATTRIBUTE_PREFIX): header.value.decode(errors="replace")
        for header in arguments_of(binding.sns_attributes)
    }


def subscription_binding(namespace: str, topic: str, queue: str) -> StoredBinding:
    """Takes the name of the topic's exchange. The binding has no attributes yet."""
    return StoredBinding(
        namespace=namespace,
        source=topic,
        destination=queue,
        queue_key=f"{namespace}/{escape(queue)}",
        arguments=_SUBSCRIPTION_ARGUMENTS,
    )


def with_attributes(subscription: StoredBinding, attributes: Mapping[str, str]) -> StoredBinding:
    """Replaces all attributes. Raises RequestRefused if they are too large."""
    headers = [_text_header(_ATTRIBUTE_PREFIX + name, text) for name, text in attributes.items()]
    arguments = [*arguments_of(_SUBSCRIPTION_ARGUMENTS), *headers]
    return with_stored_arguments(replace(subscription, number=0), arguments)


def bindings_of(subscription: StoredBinding) -> list[StoredBinding]:
    """Returns a subscription's own binding, and that of its RedrivePolicy if it has one."""
    redrive = _redrive_binding(subscription, attributes_of(subscription))
    return [subscription] if redrive is None else [subscription, redrive]


def _redrive_binding(binding: StoredBinding, attributes: Mapping[str, str]) -> StoredBinding | None:
    text = attributes.get("RedrivePolicy")
    if not text or (arn := QUEUE_ARN.fullmatch(dead_letter_arn(text))) is None:
        return None
    target = replace(
        binding,
        number=0,
        destination=arn["name"],
        queue_key=f"{binding.namespace}/{escape(arn['name'])}",
    )
    role = _text_header(SNS_ROLE, _REDRIVE_PREFIX + binding.destination)
    owner = _text_header(_ATTRIBUTE_PREFIX + "Id", attributes.get("Id", ""))
    return with_stored_arguments(target, [role, owner])


def with_stored_arguments(binding: StoredBinding, arguments: Iterable[Header]) -> StoredBinding:
    """Adds a client's arguments to any binding. The attributes of a subscription are stored apart,
    so that they can change. Raises RequestRefused BAD_REQUEST."""
    stored = stored_arguments(arguments)
    headers = arguments_of(stored) if SNS_ROLE.encode() in stored else ()
    if not any(header.name == SNS_ROLE for header in headers):
        return replace(binding, arguments=stored)
    attributes = [header for header in headers if header.name.startswith(_ATTRIBUTE_PREFIX)]
    others = [header for header in headers if not header.name.startswith(_ATTRIBUTE_PREFIX)]
    return replace(
        binding,
        arguments=stored_arguments(others),
        sns_attributes=BindingArguments(arguments=attributes).SerializeToString(),
    )
