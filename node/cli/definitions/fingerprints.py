"""Finds which settings in a file have changed since an earlier version, without keeping it.

A file can name passwords, so only salted digests are kept. Those that depend on a password take as
long to compute as the verifiers in the catalog.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from google.protobuf.message import Message

from node.api.auth.scram import ITERATIONS
from node.cli.definitions import sections as s
from node.cli.definitions.file import Definitions
from node.cli.definitions.resource_forms import optional
from node.cli.definitions.resource_settings import stated_settings
from node.protocols.definitions.planner import Item
from node.protocols.definitions.settings import Settings, message_settings
from node.protocols.definitions.topology import binding_settings
from node.protocols.rabbitmq_import.applying import permission_item
from node.protocols.rabbitmq_import.definitions import DefinitionsFile
from node.protocols.rabbitmq_import.plan import ImportPlan
from node.protocols.rabbitmq_import.queues import declared_settings
from quorumq.v1.routing_pb2 import ExchangeInfo

_DIGEST_BYTES = 16
_WHOLE = ""  # In place of the name of a setting, this stands for a whole definition.


@dataclass(frozen=True, slots=True)
class Fingerprints:
    """Describes one version of a file. Each setting has its own digest, so that an edit does not
    undo what an operator has done to the other settings of the same definition."""

    salt: str = field(default_factory=lambda: secrets.token_hex(16))
    # By the digest of the item, and then by that of the setting's name.
    items: dict[str, dict[str, str]] = field(default_factory=dict)
    file: str = ""  # The digest of the file and its passwords, if `items` describes all of it.
    # The digests of the items that have differed on the node since it ran an earlier release.
    inherited: list[str] = field(default_factory=list)
    # The digests of the users that a start has disabled, because they had left the file.
    departed: list[str] = field(default_factory=list)

    @classmethod
    def parse(cls, text: str) -> Fingerprints:
        """Raises ValueError or TypeError."""
        return cls(**json.loads(text))

    def dump(self) -> str:
        return json.dumps(asdict(self))

    def of_file(self, data: bytes, content: Definitions | ImportPlan) -> Fingerprints:
        """Returns the fingerprints of another version, with the same salt. It blocks."""
        texts: dict[tuple[Item, str], list[str]] = defaultdict(list)
        for item, settings in _settings(data, content):
            texts.setdefault((item, _WHOLE), [])  # An item may have no settings.
            for setting, value in settings.items():
                texts[item, setting].append(json.dumps(value, sort_keys=True, default=_plain))
        items: dict[str, dict[str, str]] = defaultdict(dict)
        whole = hashlib.sha256(data)
        for (item, setting), values in texts.items():
            key = self._key(item)
            text = "\0".join([key, setting, *sorted(values)])
            name = self._digest(key + setting)
            if setting == "password":
                items[key][name] = self._slow_digest(text)
                whole.update(text.encode())
            else:
                items[key][name] = self._digest(text)
        return replace(self, items=dict(items), file=self._slow_digest(whole.hexdigest()))

    def has(self, item: Item) -> bool:
        return self._key(item) in self.items

    def differs(self, earlier: Fingerprints, item: Item, setting: str = _WHOLE) -> bool:
        """Returns whether the item, or this setting, was added, changed or removed."""
        key = self._key(item)
        old = earlier.items.get(key)
        new = self.items.get(key)
        was_interrupted = old == {}  # See `attempted`.
        if setting and new and not was_interrupted:
            name = self._digest(key + setting)
            return (old or {}).get(name) != new.get(name)
        return old != new

    def except_for(self, pending: Collection[Item], earlier: Fingerprints) -> Fingerprints:
        """Returns the fingerprints by which the `pending` items still count as changed."""
        if not pending:
            return self
        keys = {self._key(item) for item in pending}
        items = {key: digests for key, digests in self.items.items() if key not in keys}
        items |= {key: digests for key, digests in earlier.items.items() if key in keys}
        return replace(self, items=items, file="")

    def with_inherited(self, items: Collection[Item]) -> Fingerprints:
        return replace(self, inherited=sorted(map(self._key, items)))

    def inherited_among(self, items: Collection[Item]) -> set[Item]:
        keys = set(self.inherited)
        return {item for item in items if self._key(item) in keys}

    def with_departed(self, users: Collection[Item]) -> Fingerprints:
        return replace(self, departed=sorted(map(self._key, users)))

    def has_departed(self, user: Item) -> bool:
        return self._key(user) in self.departed

    def attempted(self, earlier: Fingerprints) -> Fingerprints:
        """Returns the fingerprints by which every item of both versions counts as changed."""
        items: dict[str, dict[str, str]] = {key: {} for key in earlier.items | self.items}
        return Fingerprints(self.salt, items, departed=earlier.departed)

    def _key(self, item: Item) -> str:
        return self._digest(repr(tuple(item)))

    def _digest(self, text: str) -> str:
        return hmac.digest(self.salt.encode(), text.encode(), "sha256")[:_DIGEST_BYTES].hex()

    def _slow_digest(self, text: str) -> str:
        salt = self.salt.encode()
        return hashlib.pbkdf2_hmac("sha256", text.encode(), salt, ITERATIONS, _DIGEST_BYTES).hex()


def _plain(value: Any) -> object:
    """Converts what JSON cannot express."""
    if isinstance(value, Message):
        return value.SerializeToString(deterministic=True).hex()
    is_repeated_field = isinstance(value, Sequence) and not isinstance(value, bytes | bytearray)
    return list(value) if is_repeated_field else repr(value)


def _settings(data: bytes, content: Definitions | ImportPlan) -> Iterator[tuple[Item, Settings]]:
    """Yields each item as the planner names it, with its settings as `Kind.limited` names them."""
    if isinstance(content, ImportPlan):
        yield from _imported_settings(content)
        # The plan hashes a plain password with a new salt each time.
        for user in DefinitionsFile(data, None).items("users"):
            given = [user.fields.get(name) for name in ("password", "password_hash")]
            yield Item("user", "", user.get("name", str)), {"password": given}
        return
    for section, definitions in content.sections.items():
        for item, value in definitions.items():
            if section is s.USERS:
                yield item, optional(disabled=value.is_disabled, password=value.password)
            elif section in s.RESOURCES:
                yield item, stated_settings(value)
            elif section is s.BINDINGS:
                yield item, binding_settings(value)
            else:
                yield item, message_settings(value)


def _imported_settings(plan: ImportPlan) -> Iterator[tuple[Item, Settings]]:
    for name, change in plan.virtual_hosts.items():
        yield Item("virtual host", "", name), message_settings(change.host)
    for planned in plan.policies:
        yield Item(*planned.item), message_settings(planned.policy)
    for item, policy in plan.own_policies.items():
        yield Item(*item), message_settings(policy)
        if size := policy.settings.retention_bytes:  # A stream stores it under another name.
            yield Item(*item), {"settings.length_bytes_max": size}
        if name := policy.settings.alternate_exchange:
            yield Item(*item), {"config.default_alternate_exchange": name}
    for exchange in plan.exchanges:
        yield Item(*exchange.item), message_settings(ExchangeInfo(config=exchange.config))
    for queue in plan.queues:
        yield Item(*queue.item), declared_settings(queue.config)
    for item, binding in plan.bindings:
        yield Item(*item), binding_settings(binding) | {_WHOLE: binding}  # They can share an item.
    for permission in plan.permissions.values():
        for entry in permission.entries:
            yield permission_item(entry), message_settings(entry)
