"""Reads and checks a whole definitions file, and tells how definitions refer to each other.

A file has sections, such as `queues` and `users` (sections.py). Each holds definitions, mostly as
protobuf messages. An `Item` identifies a definition by its kind, namespace and name.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from node.api.auth.messages import PASSWORD_BYTES_MAX, PASSWORD_BYTES_MIN
from node.api.exchanges import sns_bindings
from node.definitions.parse import limits
from node.definitions.parse import sections as s
from node.definitions.parse.document import Fields, Value, parse
from node.definitions.parse.findings import Findings
from node.definitions.plan.planner import Conflict, Item
from node.definitions.plan.topology import ends_of
from node.messaging.queues.replicated.directory import SUBSCRIPTION
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.store.metadata.holding_queues import HOLDING_SUFFIX
from node.store.metadata.topics.model import is_short_name
from node.store.metadata.topics.names import unescape
from quorumq.secret_files import read_secret

ALL_NAMESPACES = "*"
_ERRORS_SHOWN = 20


@dataclass(eq=False, repr=False)
class Definitions:
    """What a file defines, in any format."""

    # Only the sections that the file has.
    sections: dict[s.Section, dict[Item, Any]] = field(default_factory=dict)
    namespaces: set[str] = field(default_factory=set)
    lines: dict[Item, int] = field(default_factory=dict)  # The line number of each definition.
    warnings: list[str] = field(default_factory=list)  # about the text of the file
    findings: Findings = field(default_factory=Findings)
    # Whether the format can state every definition and setting. If not, nothing can be pruned, and
    # a queue has only the settings of its declaration.
    is_complete: bool = True
    # The users and namespaces for which the file states all grants, even if there are none.
    permissions: list[tuple[str, str]] = field(default_factory=list)

    @property
    def is_whole_cluster(self) -> bool:
        return ALL_NAMESPACES in self.namespaces

    def covers(self, namespace: str) -> bool:
        return self.is_whole_cluster or namespace in self.namespaces

    def defines(self, item: Item) -> bool:
        return item in self.lines

    def of(self, section: s.Section) -> dict[Item, Any]:
        return self.sections.get(section, {})

    def name_of(self, item: Item, value: Any = None) -> Item:
        """Returns what the file's format calls a definition, which is how a run reports it.
        Bindings and ACL entries need their `value`."""
        return item

    def missing_parent(self, name: Item) -> Conflict:
        """Returns the refusal of a definition that cannot exist without this one."""
        return Conflict(f"The {name.kind} {name.name} is neither in the file nor in the cluster.")


def read_definitions(data: bytes, directory: Path | None) -> Definitions:
    """Parses quorumq's own format. Raises InvalidDefinitions, with one error per line.

    Files with passwords are relative to `directory`. Without one, the definitions come from
    another machine, and must not make this one read its files or variables. They also have lower
    limits (limits.py).
    """
    return _Parser(data, directory).file


class _Parser:
    def __init__(self, data: bytes, directory: Path | None) -> None:
        self.file = Definitions()
        self._directory = directory
        self._errors: list[str] = []  # the first ones
        self._error_count = 0
        root = Fields(parse(data, limits.UPLOAD if directory is None else limits.LOCAL_FILE))
        self.file.warnings = root.value.warnings
        listed = root.take("namespaces")
        self.file.namespaces = (
            {_namespace(one) for one in listed.one_or_more()} if listed else set()
        )
        # Without a list, the file covers the namespaces that its definitions use.
        self._lists_namespaces = listed is not None
        for section in s.LISTS:
            if (value := root.take(section.name)) is not None:
                self._read_section(section, value)
        for name in root.value.entries():
            if name.startswith("x-"):  # As in Compose files, these can hold YAML anchors.
                root.take(name)
        root.finish()
        self._raise_errors()

    def _add_error(self, error: InvalidDefinitions) -> None:
        self._error_count += 1
        if self._error_count <= _ERRORS_SHOWN:
            self._errors.append(str(error))

    def _raise_errors(self) -> None:
        if self._error_count > _ERRORS_SHOWN:
            self._errors.append(f"and {self._error_count - _ERRORS_SHOWN:,} more errors")
        if self._errors:
            raise InvalidDefinitions("\n".join(self._errors))

    def _read_section(self, section: s.Section, value: Value) -> None:
        listed = [one for one in s.SECTIONS if one.name == section.name]
        self.file.sections |= {one: {} for one in listed}
        entries = value.items()
        if section is s.POLICIES and self._directory is None:
            limits.check_uploaded_policies(len(entries))
        for entry in entries:
            try:
                self._read_item(section, entry)
            except InvalidDefinitions as error:
                self._add_error(error)
        if section.rows.limit:
            count_max, noun = section.rows.limit
            if sum(len(self.file.of(one)) for one in listed) > count_max:
                self._add_error(value.error(f"a cluster can have {count_max:,} {noun}"))

    def _read_item(self, section: s.Section, value: Value) -> None:
        fields = Fields(value)
        with value.blamed():
            parsed = section.read(fields)
        fields.finish()
        if isinstance(parsed, s.UserInFile) and parsed.password_source is not None:
            parsed.password = self._password(parsed.password_source)
        # An ACL entry with several actions stands for several definitions.
        definitions = parsed if isinstance(parsed, list) else [parsed]
        for definition in definitions:
            if section is s.BINDINGS:
                section = s.section_of_binding(definition) or section
            item = section.item(definition)
            if item in self.file.lines and section is not s.ACLS:
                raise value.error(f"is already defined in line {self.file.lines[item]}")
            if item.namespace and not self.file.covers(item.namespace):
                if self._lists_namespaces:
                    raise value.error(f"`namespaces` does not list {item.namespace}")
                self.file.namespaces.add(item.namespace)
            self.file.lines[item] = value.line
            self.file.sections[section][item] = definition

    def _password(self, source: Value) -> str:
        if self._directory is None:
            raise source.error("can be set only by `quorumq definitions apply`; leave it out here")
        given = source.entries() if source.is_mapping else {}
        if list(given) == ["file"]:
            with source.blamed():
                password = read_secret("the file", self._directory / given["file"].text())
        elif list(given) == ["env"]:
            password = os.environ.get(given["env"].text(), "").rstrip("\r\n")
            if not password:
                raise source.error(f"the variable {given['env'].text()} is not set")
        else:
            raise source.error("must be {env: VARIABLE} or {file: PATH}, not the password itself")
        size = len(password.encode(errors="replace"))
        if "\n" in password or not PASSWORD_BYTES_MIN <= size <= PASSWORD_BYTES_MAX:
            allowed = f"{PASSWORD_BYTES_MIN} to {PASSWORD_BYTES_MAX} bytes"
            raise source.error(f"must be one line of {allowed}")
        return password


def _namespace(value: Value) -> str:
    if value.text() != ALL_NAMESPACES and not is_short_name(value.text()):
        raise value.error('must be "*", or 1 to 200 characters of A-Za-z0-9._-')
    return value.text()


def topic_item(full_name: str) -> Item:
    return Item("topic", *full_name.split("/", 1))


def parents_of(section: s.Section, value: Any) -> Iterator[Item]:
    """Yields what a definition cannot exist without."""
    if section is s.BINDINGS:
        yield from ends_of(value)
    elif section is s.SNS_SUBSCRIPTIONS:  # It leads to whichever queue has the name, if any.
        yield ends_of(value)[0]
    elif section in (s.ACLS, s.QUOTAS):
        is_user = value.principal not in ("", "*") and ":" not in value.principal
        if is_user:
            yield Item("user", "", value.principal)
    elif section in (s.SUBSCRIPTIONS, s.QUEUES, s.SCHEDULES, s.MAPPINGS) and value.topic:
        yield topic_item(value.topic)
    elif section is s.SCHEDULES:
        yield Item("queue", value.namespace, value.queue)
    elif section is s.MAPPINGS:
        yield Item("exchange", value.namespace, value.exchange)


def targets_of(section: s.Section, item: Item, value: Any) -> Iterator[Item]:
    """Yields where a definition sends dead, delayed or unroutable messages. It need not exist."""
    all_settings = []
    if section is s.SNS_SUBSCRIPTIONS:
        yield from (Item("queue", item.namespace, name) for name in sns_bindings.queues_of(value))
    if section in s.RESOURCES:  # a topic, a subscription or a queue
        all_settings = [value.delivery.declared, value.delivery.policy]
        # A holding queue keeps delayed messages for the topic that it is named after.
        if value.queue and value.topic.endswith(HOLDING_SUFFIX):
            yield topic_item(value.topic.removesuffix(HOLDING_SUFFIX))
        if value.delivery.dead_letter_topic:
            yield topic_item(value.delivery.dead_letter_topic)
    elif section in (s.EXCHANGES, s.POLICIES):
        all_settings = [value.config if section is s.EXCHANGES else value.settings]
    for settings in all_settings:
        for setting, name in settings.ListFields():
            if setting.name.endswith("_exchange"):
                yield Item("exchange", item.namespace, name)
            elif setting.name == "dead_letter_routing_key" and not settings.dead_letter_exchange:
                # The default exchange routes to the queue that the key names.
                yield Item("queue", item.namespace, name)


def names_of(section: s.Section, item: Item, value: Any) -> Iterator[Item]:
    """Yields the names by which others refer to a definition.

    A queue that owns its topic also stands for that topic. A subscription with the default name of
    a queue's subscription also stands for the queue that is named after its topic.
    """
    yield item
    if section is s.QUEUES and value.HasField("storage"):
        yield topic_item(value.topic)
    elif section is s.SUBSCRIPTIONS and value.subscription == SUBSCRIPTION:
        topic = topic_item(value.topic).name
        yield Item("queue", item.namespace, unescape(topic) or topic)
