"""Lists the settings that a definitions file or a RabbitMQ export states, for fingerprints.py.

Items have the names that the planner gives them, and settings those that `Kind.limited` uses, so
that a start can apply just the settings that have changed. An item can be listed more than once.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.definitions.parse import sections as s
from node.definitions.parse.file import Definitions
from node.definitions.parse.resource_forms import optional
from node.definitions.parse.resource_settings import stated_settings
from node.definitions.plan.declarations import declared_settings
from node.definitions.plan.planner import Item
from node.definitions.plan.settings import Settings, message_settings
from node.definitions.plan.topology import binding_settings
from node.definitions.rabbitmq.definitions import DefinitionsFile
from node.definitions.rabbitmq.export import Export
from quorumq.v1.routing_pb2 import ExchangeInfo

WHOLE_ITEM = ""  # In place of the name of a setting, this stands for a whole definition.

ItemSettings = Iterator[tuple[Item, Settings]]


def settings_in_file(data: bytes, content: Definitions) -> ItemSettings:
    """Yields each item with its settings. `content` is what was parsed from the file's `data`."""
    if isinstance(content, Export):
        yield from _imported_settings(content)
        yield from _imported_passwords(data)
    else:
        yield from _defined_settings(content)


def _defined_settings(content: Definitions) -> ItemSettings:
    for section, definitions in content.sections.items():
        for item, value in definitions.items():
            if section is s.USERS:
                yield item, optional(disabled=value.is_disabled, password=value.password)
            elif section in s.RESOURCES:
                yield item, stated_settings(value)
            elif section in s.ROUTES:
                yield item, binding_settings(value)
            else:
                yield item, message_settings(value)


def _imported_settings(export: Export) -> ItemSettings:
    for section, definitions in export.sections.items():
        for item, value in definitions.items():
            name = export.name_of(item, value)
            if section is s.EXCHANGES:
                yield name, message_settings(ExchangeInfo(config=value.config))
            elif section is s.QUEUES:
                yield name, declared_settings(value.delivery.declared)
            elif section in s.ROUTES:
                # Several bindings can share a name, so each also counts as a whole.
                yield name, binding_settings(value) | {WHOLE_ITEM: value}
            elif section is not s.USERS:
                yield name, message_settings(value)
    for item, policy in export.own_policies.items():
        yield item, message_settings(policy)
        if size := policy.settings.retention_bytes:  # A stream stores it under another name.
            yield item, {"settings.length_bytes_max": size}
        if alternate := policy.settings.alternate_exchange:
            yield item, {"config.default_alternate_exchange": alternate}


def _imported_passwords(data: bytes) -> ItemSettings:
    """Reads the file itself, because the parser hashes a password with a new salt each time."""
    for user in DefinitionsFile(data, None).items("users"):
        given = [user.fields.get("password"), user.fields.get("password_hash")]
        yield Item("user", "", user.get("name", str)), {"password": given}
