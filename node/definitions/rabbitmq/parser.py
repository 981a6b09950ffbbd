"""Translates an export of RabbitMQ into definitions. It needs no cluster.

What cannot be translated becomes a finding: `skip` for an item that is left out, `lacks` for a
missing feature, and `note` for a harmless difference.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from node.api.auth.messages import check_user_name
from node.api.names import escape
from node.api.virtual_host_rules import LIMITS, changed_host
from node.base.rpc.errors import RequestRefused
from node.definitions.parse import sections as s
from node.definitions.parse.findings import EDIT_ADVICE
from node.definitions.parse.resource_forms import declared_queue
from node.definitions.plan.planner import Item
from node.definitions.plan.users import User
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.export import Export, binding_item, host_item, omitted_settings
from node.definitions.rabbitmq.policies import (
    FORWARDING_ADVICE,
    by_precedence,
    exported_policy,
    policies_in,
)
from node.definitions.rabbitmq.vhost_json import limits_of, settings_of
from node.protocols.amqp import arguments as amqp
from node.protocols.amqp.record_headers import headers_of
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.rabbitmq_json.access import (
    PASSWORD_ADVICE,
    RIGHTS,
    KeyRestriction,
    UnusablePassword,
    password_hash_of,
    restricts_routing_keys,
    translate_permission,
)
from node.protocols.rabbitmq_json.items import PREDECLARED, Definition, InvalidDefinitions
from node.protocols.rabbitmq_json.policy_json import STORAGE_KEYS, own_policy_identity
from node.v1.virtual_hosts_pb2 import PutVirtualHostRequest, VirtualHost
from quorumq.v1.routing_pb2 import Binding, ExchangeInfo
from quorumq.v1.security_pb2 import Quota

_HARMLESS_ARGUMENTS = {f"x-{key}" for key in ("queue-type", "target-group-size", *STORAGE_KEYS)}
_NOT_TOPIC_TYPES = ("direct", "fanout", "headers")  # RabbitMQ ignores their topic permissions.
_KEYS_ADVICE = (
    "Give the user its own exchange or topics. A deny entry that withholds the right stays until"
    " `quorumq acl revoke --deny` removes it."
)
_MQTT_MAPPINGS = ("mqtt_default_vhosts", "mqtt_port_to_vhost_mapping")
_UINT32_MAX = 2**32 - 1


def read_export(
    file: DefinitionsFile, *, with_users: bool, states_all_limits: bool = False
) -> Export:
    """Raises InvalidDefinitions. With `states_all_limits`, a file that has the section
    `parameters` removes the limits of virtual hosts that are not in it."""
    export = _Parser(file, with_users=with_users).export
    if states_all_limits and file.has_section("parameters"):
        for settings in export.host_settings.values():
            settings.extend(LIMITS.values())
    return export


class _Parser:
    def __init__(self, file: DefinitionsFile, *, with_users: bool) -> None:
        self.export = Export()
        self._findings = self.export.findings
        self._of_rabbitmq: set[Item] = set()  # created by RabbitMQ itself, so left out
        for vhost in file.items("vhosts"):
            self._add_to_virtual_host(vhost, self._settings_of(vhost))
        self._read_settings(file)
        for kind in ("exchange", "queue"):
            for definition in file.items(f"{kind}s"):
                self._add_declaration(_item(kind, definition), definition)
        for definition in file.items("bindings"):
            self._add_binding(definition)
        self._add_policies(file)
        if with_users:
            self._add_permissions(file)
            self._add_users(file)
        elif count := len(list(file.items("users"))):
            self._findings.note(
                Item("section", "", "users"),
                f"Users ({count}) and their permissions were left out.",
                "--users imports them.",
            )

    def _use_namespace(self, definition: Definition) -> str:
        """Returns the namespace of an item that makes its virtual host exist."""
        namespace = self._namespace(definition)
        self.export.namespaces.add(namespace)
        return namespace

    def _namespace(self, definition: Definition) -> str:
        """Returns the namespace of an item's virtual host."""
        try:
            namespace = namespace_of(definition.vhost)
        except RequestRefused as error:
            raise InvalidDefinitions(f"{definition.location}: virtual host: {error}") from error
        if self.export.vhosts.setdefault(namespace, definition.vhost) != definition.vhost:
            raise InvalidDefinitions(
                "the virtual hosts '/' and 'default' would share the namespace default; rename"
                " one of them in the file, or choose one with --vhost"
            )
        return namespace

    def _settings_of(self, vhost: Definition) -> PutVirtualHostRequest:
        try:
            return settings_of(vhost)
        except (InvalidDefinitions, RequestRefused) as error:
            self._findings.append(omitted_settings(vhost.vhost, str(error)))
            return PutVirtualHostRequest()

    def _add_to_virtual_host(self, given: Definition, part: PutVirtualHostRequest) -> None:
        namespace = self._namespace(given)
        bare = VirtualHost(namespace=namespace)
        earlier = self.export.of(s.VIRTUAL_HOSTS).get(s.VIRTUAL_HOSTS.item(bare), bare)
        self.export.add(s.VIRTUAL_HOSTS, changed_host(earlier, part))
        self.export.host_settings.setdefault(namespace, []).extend(part.fields)

    def _read_settings(self, file: DefinitionsFile) -> None:
        findings = self._findings
        if file.is_vhost_assumed:
            problem = "The file does not name its virtual host, so / was assumed."
            findings.note(host_item("/"), problem, "--vhost names another.")
        for parameter in file.items("parameters"):
            # Its value is never shown, because it may contain a password.
            component = parameter.get("component", str)
            item = _item(component.replace("_", " "), parameter)
            if component == "vhost-limits":
                self._add_to_virtual_host(parameter, limits_of(parameter))
            elif component == "shovel" or component.startswith("federation"):
                findings.lacks(item, "Shovels and federation are not supported.", FORWARDING_ADVICE)
            elif component != "operator_policy":
                findings.lacks(item, "This parameter has no equivalent.", "Check what uses it.")
        for parameter in file.items("global_parameters"):
            name = parameter.get("name", str)
            item = Item("global parameter", "", name)
            if name in _MQTT_MAPPINGS:
                problem = "Only the user name selects an MQTT client's virtual host."
                findings.lacks(item, problem, "Have these clients log in as VHOST:USER.")
            elif not name.startswith(("cluster_", "internal_cluster_", "imported_definition_")):
                findings.note(item, "It has no equivalent.")
        for name in file.unknown_sections():
            findings.lacks(Item("section", "", name), "It is unknown.", "Check its spelling.")

    def _register(self, item: Item, arguments: Mapping[str, Any]) -> bool:
        """Notes that the file defines the item, and returns whether it has to be declared."""
        if item in self.export.listed:
            self._findings.note(item, "It is defined twice, and the first definition applies.")
            return False
        self.export.listed.add(item)
        if item.kind == "exchange" and item.name in ("", *PREDECLARED):
            return False
        if item.name.startswith("amq.") or "x-internal-purpose" in arguments:
            self._of_rabbitmq.add(item)
            if not item.name.startswith("amq.rabbitmq."):
                self._findings.note(
                    item, "RabbitMQ created it, so it is left out with its bindings."
                )
            return False
        return True

    def _add_declaration(self, item: Item, definition: Definition) -> None:
        namespace = self._use_namespace(definition)
        add = self._add_queue if item.kind == "queue" else self._add_exchange
        try:
            if self._register(item, definition.table("arguments")):
                add(item, namespace, definition)
        except amqp.InvalidArgument as error:
            problem = f"The value of {error.name} is refused: {error.why}."
            self._findings.skip(item, problem, EDIT_ADVICE)
        except RequestRefused as error:
            self._findings.skip(item, f"{error}.", EDIT_ADVICE)

    def _add_exchange(self, item: Item, namespace: str, definition: Definition) -> None:
        arguments = definition.table("arguments")
        kind = definition.get("type", str)
        if kind not in amqp.DECLARABLE_TYPES:
            advice = f"Use one of {', '.join(amqp.DECLARABLE_TYPES)}."
            self._findings.skip(item, f"The exchange type {kind} is not supported.", advice)
            return
        config = amqp.exchange_config(
            kind,
            arguments,
            durable=definition.get("durable", bool, True),
            auto_delete=definition.get("auto_delete", bool, False),
            internal=definition.get("internal", bool, False),
        )
        _, effective = amqp.derived_exchange_declaration(config)
        self._note_ignored(item, arguments.keys() - effective.keys())
        exchange = ExchangeInfo(name=item.name, namespace=namespace, config=config)
        self.export.add(s.EXCHANGES, exchange)

    def _add_queue(self, item: Item, namespace: str, definition: Definition) -> None:
        arguments = definition.table("arguments")
        kind = str(arguments.get("x-queue-type", definition.get("type", str, "classic")))
        kind = "classic" if kind == "undefined" else kind  # Some 3.13 releases write this.
        if kind not in amqp.QUEUE_TYPES:
            self._findings.skip(item, f"Queues of type {kind} are not supported.", EDIT_ADVICE)
            return
        declared = arguments | {"x-queue-type": kind}
        if kind != "stream":
            declared.pop("x-max-age", None)
        config = amqp.queue_config(
            declared,
            durable=definition.get("durable", bool, True),
            auto_delete=definition.get("auto_delete", bool, False),
        )
        self._note_ignored(
            item, arguments.keys() - amqp.effective_arguments(config) - _HARMLESS_ARGUMENTS
        )
        self.export.add(s.QUEUES, declared_queue(namespace, item.name, config))

    def _note_ignored(self, item: Item, names: Iterable[str]) -> None:
        for name in sorted(names):
            advice = "Declarations that have it still succeed."
            self._findings.note(item, f"The argument {name} has no effect.", advice)

    def _add_binding(self, definition: Definition) -> None:
        source = definition.get("source", str)
        target = definition.get("destination", str)
        kind = definition.get("destination_type", str)
        key = definition.get("routing_key", str, "")
        if kind not in ("queue", "exchange"):
            raise InvalidDefinitions(
                f"{definition.location}: destination_type must be queue or exchange"
            )
        vhost = definition.vhost
        if not source or Item(kind, vhost, target) in self._of_rabbitmq:
            return
        item = binding_item(vhost, source, target, key)
        if source.startswith("amq.") and source not in PREDECLARED:
            advice = "Use quorumq's logs, metrics and `quorumq trace`."
            self._findings.skip(item, f"There is no exchange {source}.", advice)
            return
        try:
            arguments = list(headers_of(definition.table("arguments")))
        except (ValueError, OverflowError, struct.error) as error:
            self._findings.skip(item, f"Its arguments cannot be encoded: {error}.", EDIT_ADVICE)
            return
        binding = Binding(
            namespace=self._use_namespace(definition),
            source=source,
            queue=target if kind == "queue" else None,
            exchange=target if kind == "exchange" else None,
            routing_key=key,
            arguments=arguments,
        )
        if section := s.section_of_binding(binding):
            self.export.add(section, binding)

    def _add_policies(self, file: DefinitionsFile) -> None:
        policies = {}
        for item, given in policies_in(file):
            namespace = self._use_namespace(given)
            if (exported := exported_policy(item, given, namespace, self._findings)) is None:
                continue
            kind, _, name = item.name.partition(".")
            owner = Item(kind, given.vhost, name)
            policy = exported.policy
            is_own = (item.name, policy.pattern) == own_policy_identity(kind, name)
            if is_own and owner in self.export.listed and not policy.is_operator:
                self.export.own_policies[owner] = policy
            else:
                policies[item] = exported  # As in RabbitMQ, the last one of a name applies.
        self.export.policies = by_precedence(policies.values())
        for exported in self.export.policies:
            self.export.add(s.POLICIES, exported.policy)

    def _add_permissions(self, file: DefinitionsFile) -> None:
        findings = self._findings
        restrictions = self._key_restrictions(file)
        blocked = {user.get("name", str) for user in file.items("users") if _is_blocked(user)}
        permissions = {}  # The last one of a user and a virtual host applies.
        for given in file.items("permissions"):
            item = Item("permission", given.vhost, given.get("user", str))
            namespace = self._use_namespace(given)
            rights = {key: given.get(key, str, "") for key in RIGHTS}
            if not _is_user_name(item.name):  # In an ACL entry, `*` would stand for everyone.
                findings.skip(item, "The user was not imported.", EDIT_ADVICE)
                continue
            if item.name in blocked:
                problem = "It grants nothing, because a limit of 0 keeps its user from connecting."
                findings.note(item, problem)
                rights = {}
            holder = item.name, namespace
            permissions[holder] = translate_permission(*holder, restrictions[holder], **rights)
            for problem, advice in permissions[holder].gaps:
                findings.lacks(item, problem, advice)
        for holder, permission in permissions.items():
            self.export.permissions.append(holder)
            self.export.sections.setdefault(s.ACLS, {})
            for entry in permission.entries:
                self.export.add(s.ACLS, entry)
        for holder, own in restrictions.items():
            if holder not in permissions:  # The user keeps whatever rights it has in the cluster.
                for restriction in own:
                    self.export.add(s.ACLS, restriction.denial(*holder, restriction.scope))

    def _key_restrictions(
        self, file: DefinitionsFile
    ) -> defaultdict[tuple[str, str], list[KeyRestriction]]:
        """Reports the topic permissions that restrict anything, and returns their restrictions by
        user and namespace."""
        types = {
            _item("exchange", one): one.get("type", str, "") for one in file.items("exchanges")
        }
        latest = {
            (one.get("user", str), Item("exchange", one.vhost, one.get("exchange", str))): one
            for one in file.items("topic_permissions")
        }
        restrictions = defaultdict(list)
        for (user, exchange), given in latest.items():
            ignores_keys = types.get(exchange) in _NOT_TOPIC_TYPES or not exchange.name
            if ignores_keys or not _is_user_name(user):
                continue
            for right in ("write", "read"):
                if restricts_routing_keys(given.get(right, str, "")):
                    restriction = KeyRestriction(right, _stored_name(exchange.name, given))
                    restrictions[user, self._use_namespace(given)].append(restriction)
                    item = Item("topic permission", given.vhost, user)
                    self._findings.lacks(item, _withheld(right, exchange.name), _KEYS_ADVICE)
        return restrictions

    def _add_users(self, file: DefinitionsFile) -> None:
        findings = self._findings
        permitted = {permission.get("user", str) for permission in file.items("permissions")}
        for user in file.items("users"):
            item = Item("user", "", user.get("name", str))
            if file.is_filtered and item.name not in permitted:
                continue
            try:
                check_user_name(item.name)
            except RequestRefused as error:
                findings.skip(item, f"{error}.", EDIT_ADVICE)
                continue
            try:
                password_hash = password_hash_of(item.name, user)
            except UnusablePassword as error:
                findings.note(item, str(error), PASSWORD_ADVICE)
                password_hash = ""
            self.export.add(s.USERS, User(item.name, password_hash=password_hash))
            self._add_limits(item, user)
            if user.fields.get("tags"):
                advice = "Use `quorumq acl grant NAME admin --cluster`, or describe for monitoring."
                findings.note(item, "Management tags are not imported.", advice)

    def _add_limits(self, item: Item, user: Definition) -> None:
        """A negative limit means none, and `_add_permissions` applies a limit of 0."""
        limits = replace(user, fields=user.table("limits"))
        if (connections := limits.get("max-connections", int, -1)) > 0:
            quota = Quota(principal=item.name, connections_max=min(connections, _UINT32_MAX))
            self.export.add(s.QUOTAS, quota)
            self._findings.note(item, "max-connections becomes a quota, which counts on each node.")
        if limits.get("max-channels", int, -1) > 0:
            self._findings.note(item, "max-channels has no equivalent.")


def _is_user_name(name: str) -> bool:
    try:
        check_user_name(name)
    except RequestRefused:
        return False
    return True


def _is_blocked(user: Definition) -> bool:
    return 0 in (user.table("limits").get(name) for name in ("max-connections", "max-channels"))


def _stored_name(name: str, definition: Definition) -> str:
    try:
        return escape(name)
    except RequestRefused as error:
        raise InvalidDefinitions(f"{definition.location}: {error}") from error


def _withheld(right: str, exchange: str) -> str:
    problem = f"Rights cannot depend on the routing key, so {right} on {exchange} is withheld."
    if exchange == "amq.topic":
        problem += f" So is a {right} pattern of .*, which covers the topics of MQTT and STOMP."
    return problem


def _item(kind: str, definition: Definition) -> Item:
    return Item(kind, definition.vhost, definition.get("name", str))
