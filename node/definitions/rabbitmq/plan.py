"""Translates a definitions file into the declarations that recreate it. It needs no cluster.

What cannot be translated goes into the `ImportReport`: `skip` for an item that is left out, `lacks`
for a missing feature, and `note` for a harmless difference. applying.py carries out the plan.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from node.api.auth.messages import check_user_name
from node.api.exchanges import sns_bindings
from node.api.virtual_host_rules import changed_host
from node.base.rpc.errors import RequestRefused
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.policies import (
    FORWARDING_ADVICE,
    PlannedPolicy,
    by_precedence,
    planned_policy,
    policies_in,
)
from node.definitions.rabbitmq.report import EDIT_ADVICE, ImportItem, ImportReport
from node.definitions.rabbitmq.vhost_json import limits_of, settings_of
from node.protocols.amqp import arguments as amqp
from node.protocols.amqp.record_headers import headers_of
from node.protocols.amqp.vhosts import namespace_of
from node.protocols.rabbitmq_json.access import (
    PASSWORD_ADVICE,
    TranslatedPermission,
    UnusablePassword,
    password_hash_of,
    restricts_routing_keys,
    translate_permission,
)
from node.protocols.rabbitmq_json.items import PREDECLARED, Definition, InvalidDefinitions
from node.protocols.rabbitmq_json.policy_json import STORAGE_KEYS, own_policy_identity
from node.v1.virtual_hosts_pb2 import PutVirtualHostRequest
from quorumq.v1.policies_pb2 import Policy
from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.routing_pb2 import Binding, ExchangeConfig

_HARMLESS_ARGUMENTS = {f"x-{key}" for key in ("queue-type", "target-group-size", *STORAGE_KEYS)}
_QUOTA_ADVICE = "`quorumq quota set` limits a principal's connections and a namespace's partitions."


class PlannedExchange(NamedTuple):
    item: ImportItem
    namespace: str
    config: ExchangeConfig


class PlannedQueue(NamedTuple):
    item: ImportItem
    namespace: str
    config: QueueConfig
    policy: QueueConfig | None = None  # settings beside its arguments; see storing_policies.py


class PlannedBinding(NamedTuple):
    item: ImportItem
    binding: Binding  # with its namespace


class PlannedUser(NamedTuple):
    item: ImportItem
    password_hash: str


class ImportPlan:
    """Reads the whole file before anything is changed. Raises InvalidDefinitions."""

    def __init__(self, file: DefinitionsFile, report: ImportReport, *, with_users: bool) -> None:
        self.virtual_hosts: dict[str, PutVirtualHostRequest] = {}  # by RabbitMQ's name
        self.policies: list[PlannedPolicy] = []
        # quorumq exports the settings beside a resource's arguments as its "own" policy, which is
        # named like `queue.NAME`. These are recognized again, and kept by their queue or exchange.
        self.own_policies: dict[ImportItem, Policy] = {}
        self.exchanges: list[PlannedExchange] = []
        self.queues: list[PlannedQueue] = []
        self.bindings: list[PlannedBinding] = []
        self.users: list[PlannedUser] = []
        self.permissions: dict[ImportItem, TranslatedPermission] = {}
        # The exchanges and queues that the file has, whether or not they can be imported.
        self.defined: set[ImportItem] = set()
        self._of_rabbitmq: set[ImportItem] = set()  # created by RabbitMQ itself, so left out
        self._report = report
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
            self._add_users(file)
        elif count := len(list(file.items("users"))):
            report.note(
                ImportItem("section", "", "users"),
                f"Users ({count}) and their permissions were left out.",
                "--users imports them.",
            )

    def _namespace(self, definition: Definition) -> str:
        """Returns the namespace of an item's virtual host, and records it in the report."""
        try:
            namespace = namespace_of(definition.vhost)
        except RequestRefused as error:
            raise InvalidDefinitions(f"{definition.location}: virtual host: {error}") from error
        known = self._report.namespaces
        if definition.vhost not in known and namespace in known.values():
            raise InvalidDefinitions(
                "the virtual hosts '/' and 'default' would share the namespace default; rename"
                " one of them in the file, or choose one with --vhost"
            )
        known[definition.vhost] = namespace
        return namespace

    def _settings_of(self, vhost: Definition) -> PutVirtualHostRequest:
        try:
            return settings_of(vhost)
        except (InvalidDefinitions, RequestRefused) as error:
            self._report.omits_settings(vhost.vhost, str(error))
            return PutVirtualHostRequest()

    def _add_to_virtual_host(self, given: Definition, part: PutVirtualHostRequest) -> None:
        change = self.virtual_hosts.setdefault(given.vhost, PutVirtualHostRequest())
        change.host.namespace = self._namespace(given)
        change.host.CopyFrom(changed_host(change.host, part))
        change.fields.extend(part.fields)

    def used_virtual_hosts(self) -> set[str]:
        """Returns those in which the file defines something."""
        items = *self.defined, *self.permissions, *(one.item for one in self.policies)
        return {item.vhost for item in items} | {one.item.vhost for one in self.bindings}

    def _read_settings(self, file: DefinitionsFile) -> None:
        report = self._report
        if file.is_vhost_assumed:
            problem = "The file does not name its virtual host, so / was assumed."
            report.note(ImportItem("virtual host", "", "/"), problem, "--vhost names another.")
        for parameter in file.items("parameters"):
            # Its value is never shown, because it may contain a password.
            component = parameter.get("component", str)
            item = _item(component.replace("_", " "), parameter)
            if component == "vhost-limits":
                self._add_to_virtual_host(parameter, limits_of(parameter))
            elif component == "shovel" or component.startswith("federation"):
                report.lacks(item, "Shovels and federation are not supported.", FORWARDING_ADVICE)
            elif component != "operator_policy":
                report.lacks(item, "This parameter has no equivalent.", "Check what uses it.")
        for parameter in file.items("global_parameters"):
            name = parameter.get("name", str)
            if not name.startswith(("cluster_", "internal_cluster_", "imported_definition_")):
                report.note(ImportItem("global parameter", "", name), "It has no equivalent.")
        for name in file.unknown_sections():
            report.lacks(ImportItem("section", "", name), "It is unknown.", "Check its spelling.")

    def _register(self, item: ImportItem, arguments: Mapping[str, Any]) -> bool:
        """Notes that the file defines the item, and returns whether it has to be declared."""
        if item in self.defined:
            self._report.note(item, "It is defined twice, and the first definition applies.")
            return False
        self.defined.add(item)
        if item.kind == "exchange" and item.name in ("", *PREDECLARED):
            return False
        if item.name.startswith("amq.") or "x-internal-purpose" in arguments:
            self._of_rabbitmq.add(item)
            if not item.name.startswith("amq.rabbitmq."):
                self._report.note(item, "RabbitMQ created it, so it is left out with its bindings.")
            return False
        return True

    def _add_declaration(self, item: ImportItem, definition: Definition) -> None:
        namespace = self._namespace(definition)
        add = self._add_queue if item.kind == "queue" else self._add_exchange
        try:
            if self._register(item, definition.table("arguments")):
                add(item, namespace, definition)
        except amqp.InvalidArgument as error:
            problem = f"The value of {error.name} is refused: {error.why}."
            self._report.skip(item, problem, EDIT_ADVICE)

    def _add_exchange(self, item: ImportItem, namespace: str, definition: Definition) -> None:
        arguments = definition.table("arguments")
        kind = definition.get("type", str)
        if kind not in amqp.DECLARABLE_TYPES:
            advice = f"Use one of {', '.join(amqp.DECLARABLE_TYPES)}."
            self._report.skip(item, f"The exchange type {kind} is not supported.", advice)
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
        self.exchanges.append(PlannedExchange(item, namespace, config))

    def _add_queue(self, item: ImportItem, namespace: str, definition: Definition) -> None:
        arguments = definition.table("arguments")
        kind = str(arguments.get("x-queue-type", definition.get("type", str, "classic")))
        kind = "classic" if kind == "undefined" else kind  # Some 3.13 releases write this.
        if kind not in amqp.QUEUE_TYPES:
            self._report.skip(item, f"Queues of type {kind} are not supported.", EDIT_ADVICE)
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
        self.queues.append(PlannedQueue(item, namespace, config))

    def _note_ignored(self, item: ImportItem, names: Iterable[str]) -> None:
        for name in sorted(names):
            advice = "Declarations that have it still succeed."
            self._report.note(item, f"The argument {name} has no effect.", advice)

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
        if not source or ImportItem(kind, vhost, target) in self._of_rabbitmq:
            return
        item = ImportItem("binding", vhost, f"{source} -> {target}" + (f" ({key})" if key else ""))
        if source.startswith("amq.") and source not in PREDECLARED:
            advice = "Use quorumq's logs, metrics and `quorumq trace`."
            self._report.skip(item, f"There is no exchange {source}.", advice)
            return
        try:
            arguments = list(headers_of(definition.table("arguments")))
        except (ValueError, OverflowError, struct.error) as error:
            self._report.skip(item, f"Its arguments cannot be encoded: {error}.", EDIT_ADVICE)
            return
        binding = Binding(
            namespace=self._namespace(definition),
            source=source,
            queue=target if kind == "queue" else None,
            exchange=target if kind == "exchange" else None,
            routing_key=key,
            arguments=arguments,
        )
        if not sns_bindings.is_redrive(binding):  # It comes with its subscription.
            self.bindings.append(PlannedBinding(item, binding))

    def _add_policies(self, file: DefinitionsFile) -> None:
        policies = {}
        for item, given in policies_in(file):
            namespace = self._namespace(given)
            if (planned := planned_policy(item, given, namespace, self._report)) is None:
                continue
            kind, _, name = item.name.partition(".")
            owner = ImportItem(kind, item.vhost, name)
            policy = planned.policy
            is_own = (item.name, policy.pattern) == own_policy_identity(kind, name)
            if is_own and owner in self.defined and not policy.is_operator:
                self.own_policies[owner] = policy
            else:
                policies[item] = planned  # As in RabbitMQ, the last one of a name applies.
        self.policies = by_precedence(policies.values())

    def _add_users(self, file: DefinitionsFile) -> None:
        report = self._report
        for permission in file.items("permissions"):
            item = ImportItem("permission", permission.vhost, permission.get("user", str))
            namespace = self._namespace(permission)
            rights = {key: permission.get(key, str, "") for key in ("configure", "write", "read")}
            self.permissions[item] = translate_permission(item.name, namespace, **rights)
            for problem, advice in self.permissions[item].gaps:
                report.lacks(item, problem, advice)
        for permission in file.items("topic_permissions"):
            write = permission.get("write", str, "")
            if not restricts_routing_keys(write, permission.get("read", str, "")):
                continue
            report.lacks(
                ImportItem("topic permission", permission.vhost, permission.get("user", str)),
                "Rights cannot depend on the routing key, so a right on the exchange covers all.",
                "Use separate exchanges if the keys must stay apart.",
            )
        permitted = {permission.get("user", str) for permission in file.items("permissions")}
        for user in file.items("users"):
            item = ImportItem("user", "", user.get("name", str))
            if file.is_filtered and item.name not in permitted:
                continue
            try:
                check_user_name(item.name)
            except RequestRefused as error:
                report.skip(item, f"{error}.", EDIT_ADVICE)
                continue
            try:
                password_hash = password_hash_of(item.name, user)
            except UnusablePassword as error:
                report.note(item, str(error), PASSWORD_ADVICE)
                password_hash = ""
            self.users.append(PlannedUser(item, password_hash))
            if user.table("limits"):
                report.note(item, "Limits are not imported.", _QUOTA_ADVICE)
            if user.fields.get("tags"):
                advice = "Use `quorumq acl grant NAME admin --cluster`, or describe for monitoring."
                report.note(item, "Management tags are not imported.", advice)


def _item(kind: str, definition: Definition) -> ImportItem:
    return ImportItem(kind, definition.vhost, definition.get("name", str))
