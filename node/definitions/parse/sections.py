"""Defines the sections of a definitions file, and converts their items to messages and back.

Fields have the names of the public API, and each item passes the broker's own checks as it is read.
Where the result of a call such as `stored_exchange` is ignored, it serves only as such a check.

`fields.fill(message)` sets the fields of a message from the keys of an entry, and `written` is its
inverse, which leaves out the defaults. document.py has both.
"""

from __future__ import annotations

import json
import struct
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from node.api.auth.messages import (
    acl_entry,
    acl_rules,
    check_user_name,
    quota_change,
    quota_message,
)
from node.api.context import RequestContext
from node.api.exchanges import sns_bindings
from node.api.exchanges.topology_listing import refuse_deny, stored_bindings, stored_exchange
from node.api.policy_rules import check_policy
from node.api.virtual_host_rules import check_host
from node.base.config.field_values import field_value
from node.definitions.parse import resource_forms as resources
from node.definitions.parse.document import Document, Fields, Value, written
from node.definitions.parse.resource_forms import named, named_topic, optional, read_namespace
from node.definitions.plan.planner import Item
from node.definitions.plan.users import User
from node.messaging.mqtt.mappings.rules import check_mapping
from node.messaging.routing.arguments import SNS_ROLE, stored_arguments
from node.messaging.schedules.occurrences import schedule_key, stored_record
from node.messaging.schedules.timeline import first_progress
from node.protocols.amqp import arguments as amqp
from node.protocols.amqp import record_headers
from node.store.metadata import kinds
from node.store.metadata.routing.model import RESERVED_PREFIX
from node.store.metadata.topics.model import namespace_of
from node.v1.provisioning_pb2 import Resource
from node.v1.virtual_hosts_pb2 import VirtualHost
from quorumq.v1 import mqtt_pb2, policies_pb2, routing_pb2
from quorumq.v1.mqtt_pb2 import MqttMapping
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.records_pb2 import Header
from quorumq.v1.routing_pb2 import Binding, ExchangeConfig, ExchangeInfo
from quorumq.v1.schedules_pb2 import CreateScheduleRequest as Schedule
from quorumq.v1.security_pb2 import AclEntry, Quota, UserInfo

SNS_SUBSCRIPTION = "SNS subscription"  # the kind of its Item

_POLICY_DEFAULTS = Policy(
    target=policies_pb2.POLICY_TARGET_ALL, matching=policies_pb2.POLICY_MATCHING_NATIVE
)
_MAPPING_DEFAULTS = MqttMapping(direction=mqtt_pb2.MQTT_DIRECTION_BOTH)
_NOT_MAPPING_SETTINGS = ("namespace", "topic", "exchange", "is_target_missing", "outbound_topic")


@dataclass(frozen=True, slots=True, eq=False)
class Section:
    """Describes one kind of definition, whose items become catalog rows of the kind `rows`."""

    name: str  # of the list that has them in a file. SNS subscriptions share that of bindings.
    rows: kinds.RowKind
    read: Callable[[Fields], Any]  # Parses an entry into a definition, or into a list of them.
    write: Callable[[Any], Document]  # Converts a definition back to an entry.
    item: Callable[[Any], Item]  # Returns a definition's kind, namespace and name.


@dataclass
class UserInFile(User):
    password_source: Value | None = None


# --- access --------------------------------------------------------------------------------------


def _read_user(fields: Fields) -> User:
    info = UserInfo(name=fields.require("name").text())
    check_user_name(info.name)
    fields.fill(info, without=set(UserInfo.DESCRIPTOR.fields_by_name) - {"disabled"})
    return UserInFile(info.name, info.disabled, password_source=fields.take("password"))


def _write_user(user: User) -> Document:
    password = "(new)" if user.password else None  # Only the description of a change has this.
    return {"name": user.name} | optional(disabled=user.is_disabled, password=password)


def _read_acls(fields: Fields) -> list[AclEntry]:
    entry = AclEntry()
    fields.fill(entry, without=["action"])
    entries: list[AclEntry] = []
    for action in fields.require("actions").one_or_more():
        with action.blamed():
            number: Any = field_value(AclEntry.DESCRIPTOR.fields_by_name["action"], action.text())
        entry.action = number
        entries += map(acl_entry, acl_rules([entry]))
    return entries


def _write_acl(entry: AclEntry) -> Document:
    document = written(entry)
    return {"principal": entry.principal, "actions": [document.pop("action")]} | document


def acl_item(entry: AclEntry) -> Item:
    action = written(entry)["action"]
    resource = entry.topic or "the cluster"
    if entry.subscription:
        resource = f"subscription {entry.subscription} of {resource}"
    verb = "is denied" if entry.deny else "has"
    return Item("acl", "", f"{entry.principal} {verb} {action} on {resource}")


def _read_quota(fields: Fields) -> Quota:
    quota = Quota()
    fields.fill(quota)
    return quota_message(quota_change(quota).quota)


def _quota_item(quota: Quota) -> Item:
    return Item("quota", "", f"of {quota.principal or 'namespace ' + quota.namespace}")


# --- topology ------------------------------------------------------------------------------------


def _read_virtual_host(fields: Fields) -> VirtualHost:
    namespace = fields.require("namespace")
    if not namespace.text():  # An unset variable of a template must not limit the default one.
        raise namespace.error("is empty")
    host = VirtualHost(namespace=RequestContext().resolve_namespace(namespace.text()))
    fields.fill(host, without=["namespace"])
    if (tags := fields.take("tags")) is not None:
        host.tags.extend(tag.text() for tag in tags.one_or_more())
    check_host(host)
    return host


def _write_virtual_host(host: VirtualHost) -> Document:
    return written(host) | optional(tags=list(host.tags))


def _virtual_host_item(host: VirtualHost) -> Item:
    """Like a quota, it does not bring the resources of its namespace within reach of --prune."""
    return Item("virtual host", "", host.namespace)


def resource_item(resource: Resource) -> Item:
    namespace, _, topic = resource.topic.partition("/")
    if resource.queue:
        return Item("queue", namespace, resource.queue)
    if resource.subscription:
        return Item("subscription", namespace, f"{resource.subscription} of {topic}")
    return Item("topic", namespace, topic)


def _read_policy(fields: Fields) -> Policy:
    policy = Policy(
        name=fields.require("name").text(),
        namespace=read_namespace(fields),
        pattern=fields.require("pattern").text(),  # A forgotten one would match everything.
        settings={},
    )
    policy.MergeFrom(_POLICY_DEFAULTS)
    fields.fill(policy)
    fields.fill_from("settings", policy.settings)
    check_policy(policy)
    return policy


def _write_policy(policy: Policy) -> Document:
    document = named(policy.name, policy.namespace) | {"pattern": policy.pattern}
    document |= written(policy, _POLICY_DEFAULTS, without=["namespace"])
    return document | {"settings": written(policy.settings)}


def _policy_item(policy: Policy) -> Item:
    return Item(
        "operator policy" if policy.is_operator else "policy", policy.namespace, policy.name
    )


def _read_exchange(fields: Fields) -> ExchangeInfo:
    name = fields.require("name").text()
    if not name or name.startswith(RESERVED_PREFIX):
        raise ValueError("every namespace has the default exchange and those named amq.*")
    config = ExchangeConfig(durable=True)
    fields.fill(config, without=["arguments_json"])
    request = routing_pb2.DeclareExchangeRequest(name=name, config=config)
    stored_exchange(request, RequestContext())
    kind, implied = amqp.derived_exchange_declaration(config)
    arguments = fields.table("arguments") | implied
    flags = {name: getattr(config, name) for name in ("durable", "auto_delete", "internal")}
    config.MergeFrom(amqp.exchange_config(kind, arguments, **flags))
    request.config.CopyFrom(config)
    refuse_deny(stored_exchange(request, RequestContext()), current=None)
    return ExchangeInfo(name=name, namespace=read_namespace(fields), config=config)


def _write_exchange(exchange: ExchangeInfo) -> Document:
    config = exchange.config
    _, implied = amqp.derived_exchange_declaration(config)
    _, arguments = amqp.exchange_declaration(config)
    others = {name: value for name, value in arguments.items() if name not in implied}
    settings = written(config, ExchangeConfig(durable=True), without=["arguments_json"])
    return named(exchange.name, exchange.namespace) | settings | optional(arguments=others)


def _read_binding(fields: Fields) -> list[Binding]:
    binding = Binding(source=fields.require("source").text(), namespace=read_namespace(fields))
    kind, target = _one_of(fields, "queue", "exchange")
    setattr(binding, kind, target.text())
    binding.routing_key = fields.text("routing_key", "")
    binding.arguments.extend(
        sorted(_read_headers(fields, "arguments"), key=lambda header: header.name)
    )
    stored_bindings(routing_pb2.BindRequest(bindings=[binding]), RequestContext())
    stored_arguments(binding.arguments)
    section = section_of_binding(binding)
    if section is SNS_SUBSCRIPTIONS:
        sns_bindings.completed(binding)
    return [] if section is None else [binding]


def section_of_binding(binding: Binding) -> Section | None:
    """Files and the broker both state an SNS subscription as a binding. The binding to its
    dead-letter queue follows from its RedrivePolicy, so that is no definition."""
    if sns_bindings.is_redrive(binding):
        return None
    return SNS_SUBSCRIPTIONS if sns_bindings.is_subscription(binding) else BINDINGS


def _write_binding(binding: Binding) -> Document:
    document = named(binding.source, binding.namespace, "source")
    document |= written(binding, without=["namespace"])
    return document | optional(arguments=_written_headers(binding.arguments))


def _route_name(binding: Binding) -> str:
    name = f"{binding.source} -> {binding.queue or 'exchange ' + binding.exchange}"
    return f"{name} ({binding.routing_key})" if binding.routing_key else name


def _binding_item(binding: Binding) -> Item:
    name = _route_name(binding)
    if binding.arguments:
        name += f" {json.dumps(_written_headers(binding.arguments), ensure_ascii=False)}"
    return Item("binding", binding.namespace, name)


def _sns_subscription_item(subscription: Binding) -> Item:
    """Its attributes are no part of its name, because they can change."""
    return Item(SNS_SUBSCRIPTION, subscription.namespace, _route_name(subscription))


def _read_schedule(fields: Fields) -> Schedule:
    schedule = Schedule(schedule_id=fields.require("name").text(), record={})
    _read_target(fields, schedule, "queue")
    schedule_key(schedule.namespace, schedule.schedule_id)
    fields.fill(schedule.timing)
    if not (schedule.timing.cron or schedule.timing.endless):
        raise ValueError("needs cron or endless, because one that has ended would be created again")
    first_progress(schedule.timing, int(time.time() * 1_000))
    record = Fields(fields.require("record"))
    for name in ("key", "value"):
        if (value := record.take(name)) is not None:
            setattr(schedule.record, name, _read_bytes(value))
    schedule.record.headers.extend(_read_headers(record, "headers"))
    record.fill(schedule.record)
    record.finish()
    schedule.record.ParseFromString(stored_record(schedule.record))
    return schedule


def _write_schedule(schedule: Schedule) -> Document:
    given = schedule.record
    record = {f.name: _written_bytes(v) for f, v in given.ListFields() if isinstance(v, bytes)}
    record |= written(given) | optional(headers=_written_headers(given.headers))
    target = named_topic(schedule.topic, "topic") if schedule.topic else {"queue": schedule.queue}
    document = named(schedule.schedule_id, schedule.namespace) | target
    return document | written(schedule.timing) | {"record": record}


def _read_mapping(fields: Fields) -> MqttMapping:
    mapping = MqttMapping(direction=_MAPPING_DEFAULTS.direction, qos=1)
    _read_target(fields, mapping, "exchange")
    fields.fill(mapping, without=_NOT_MAPPING_SETTINGS)
    check_mapping(mapping)
    if mapping.direction == mqtt_pb2.MQTT_DIRECTION_IN:
        mapping.ClearField("qos")
    return mapping


def _write_mapping(mapping: MqttMapping) -> Document:
    document = named(mapping.topic_filter, mapping.namespace, "topic_filter")
    document |= optional(topic=mapping.topic.partition("/")[2], exchange=mapping.exchange)
    return document | written(mapping, _MAPPING_DEFAULTS, without=_NOT_MAPPING_SETTINGS)


def _mapping_item(mapping: MqttMapping) -> Item:
    target = mapping.topic.partition("/")[2] or f"exchange {mapping.exchange}"
    return Item("mapping", mapping.namespace, f"{mapping.topic_filter} to {target}")


# --- parts of items ------------------------------------------------------------------------------


def _one_of(fields: Fields, *names: str) -> tuple[str, Value]:
    given = [(name, value) for name in names if (value := fields.take(name)) is not None]
    if len(given) != 1:
        raise ValueError(f"needs either {' or '.join(names)}")
    return given[0]


def _read_target(fields: Fields, message: Schedule | MqttMapping, other: str) -> None:
    kind, target = _one_of(fields, "topic", other)
    if kind == "topic":
        message.topic = resources.qualified(target, fields.text("namespace", ""))
        message.namespace = namespace_of(message.topic)
    else:
        setattr(message, other, target.text())
        message.namespace = read_namespace(fields)


def _read_bytes(value: Value) -> bytes:
    if not value.is_mapping:
        return value.text().encode()
    if list(value.entries()) != ["base64"]:
        raise value.error("must be text, which needs quotes if it is JSON, or {base64: ...}")
    return b64decode(value.entries()["base64"].text(), validate=True)


def _written_bytes(data: bytes) -> object:
    with suppress(UnicodeDecodeError):
        return data.decode()
    return {"base64": b64encode(data).decode()}


def _read_headers(fields: Fields, key: str) -> Iterator[Header]:
    """Takes a mapping, or a list with the fields of each header for those that need it."""
    if (given := fields.take(key)) is None:
        return
    if given.is_mapping:
        with given.blamed(OverflowError, struct.error):
            yield from record_headers.headers_of(_with_json_policies(given.plain()))
        return
    for parts in map(Fields, given.items()):
        header = Header()
        parts.fill(header)
        if (value := parts.take("value")) is not None:
            header.value = _read_bytes(value)
        parts.finish()
        yield header


def _with_json_policies(table: dict[str, Any]) -> dict[str, Any]:
    """Lets a file write the policies of an SNS subscription as mappings instead of JSON text."""
    if SNS_ROLE not in table:
        return table
    return {name: json.dumps(one) if isinstance(one, dict) else one for name, one in table.items()}


def _written_headers(headers: Iterable[Header]) -> object:
    table = {header.name: record_headers.field_value(header) for header in headers}
    is_plain = all(type(value) in (str, int, bool, type(None)) for value in table.values())
    if is_plain and list(record_headers.headers_of(table)) == list(headers):
        return table
    return [
        written(header)
        | ({"value": _written_bytes(header.value)} if header.HasField("value") else {})
        for header in headers
    ]


def _exchange_item(exchange: ExchangeInfo) -> Item:
    return Item("exchange", exchange.namespace, exchange.name)


def _schedule_item(schedule: Schedule) -> Item:
    return Item("schedule", schedule.namespace, schedule.schedule_id)


VIRTUAL_HOSTS = Section(
    "virtual_hosts", kinds.OBJECT, _read_virtual_host, _write_virtual_host, _virtual_host_item
)
TOPICS = Section("topics", kinds.TOPIC, resources.read_topic, resources.write_topic, resource_item)
QUEUES = Section("queues", kinds.OBJECT, resources.read_queue, resources.write_queue, resource_item)
SUBSCRIPTIONS = Section(
    "subscriptions",
    kinds.SUBSCRIPTION,
    resources.read_subscription,
    resources.write_subscription,
    resource_item,
)
EXCHANGES = Section("exchanges", kinds.EXCHANGE, _read_exchange, _write_exchange, _exchange_item)
BINDINGS = Section("bindings", kinds.BINDING, _read_binding, _write_binding, _binding_item)
SNS_SUBSCRIPTIONS = replace(BINDINGS, item=_sns_subscription_item)
POLICIES = Section("policies", kinds.OBJECT, _read_policy, _write_policy, _policy_item)
SCHEDULES = Section("schedules", kinds.OBJECT, _read_schedule, _write_schedule, _schedule_item)
MAPPINGS = Section("mappings", kinds.OBJECT, _read_mapping, _write_mapping, _mapping_item)
USERS = Section(
    "users", kinds.USER, _read_user, _write_user, lambda user: Item("user", "", user.name)
)
ACLS = Section("acls", kinds.ACL, _read_acls, _write_acl, acl_item)
QUOTAS = Section("quotas", kinds.QUOTA, _read_quota, written, _quota_item)

RESOURCES = TOPICS, SUBSCRIPTIONS, QUEUES
ROUTES = SNS_SUBSCRIPTIONS, BINDINGS  # Each leads from an exchange to a destination.
ACCESS = USERS, ACLS, QUOTAS
SECTIONS = VIRTUAL_HOSTS, *RESOURCES, EXCHANGES, *ROUTES, POLICIES, SCHEDULES, MAPPINGS, *ACCESS
LISTS = tuple(section for section in SECTIONS if section is not SNS_SUBSCRIPTIONS)  # of a file


def section_of(item: Item) -> Section:
    if item.kind == SNS_SUBSCRIPTION:
        return SNS_SUBSCRIPTIONS
    name = "policies" if item.kind.endswith("policy") else f"{item.kind}s".replace(" ", "_")
    return next(section for section in LISTS if section.name == name)
