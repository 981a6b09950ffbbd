"""Finds which settings in a file have changed since an earlier version, without keeping it.

A standalone node applies its definitions file at every start. Applying all of it would undo what an
operator has changed since, so the node applies only what has changed in the file. It cannot keep
the earlier file for comparison, because a file can name passwords. It keeps salted digests instead,
one for each setting of each item. An item is one definition, such as a queue or a user.

For example, a new version of the file changes the password of the user `ann`:

    item       setting    stored digest   new digest   `differs`
    user ann   disabled   5c1e...         5c1e...      False, so an operator's change stays
    user ann   password   90ab...         e7f2...      True, so the new password is applied

The names of items and settings are stored as digests too. Digests that depend on a password take as
long to compute as the verifiers in the catalog, so they make it no easier to guess.

Nodes have stored these digests, so a change to any digested text makes its setting count as edited.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import secrets
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from google.protobuf.message import Message

from node.api.auth.scram import ITERATIONS
from node.definitions.parse.file import Definitions
from node.definitions.parse.sections import SNS_SUBSCRIPTION
from node.definitions.plan.planner import Item
from node.definitions.standalone.file_settings import WHOLE_ITEM, ItemSettings, settings_in_file

_DIGEST_BYTES = 16

# The digests of one item's values, by the digest of the setting's name.
_SettingDigests = dict[str, str]
# Stands for an item that a start may have applied in part. Every other item has a WHOLE_ITEM entry.
_INTERRUPTED: _SettingDigests = {}


@dataclass(frozen=True, slots=True)
class Fingerprints:
    """Describes one version of a file. The fields are stored under these names."""

    salt: str = field(default_factory=lambda: secrets.token_hex(16))
    items: dict[str, _SettingDigests] = field(default_factory=dict)  # by the digest of the item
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

    def of_file(self, data: bytes, content: Definitions) -> Fingerprints:
        """Returns the fingerprints of another version, with the same salt. It blocks."""
        values_by_setting = _values_as_json(settings_in_file(data, content))
        items: dict[str, _SettingDigests] = {}
        file_hash = hashlib.sha256(data)
        for (item, setting), values in values_by_setting.items():
            item_key = self._item_key(item)
            text = "\0".join([item_key, setting, *sorted(values)])
            if setting == "password":
                digest = self._slow_digest(text)
                file_hash.update(text.encode())  # The password may be kept outside the file.
            else:
                digest = self._digest(text)
            digests = items.setdefault(item_key, {})
            digests[self._setting_key(item_key, setting)] = digest
        file_digest = self._slow_digest(file_hash.hexdigest())
        return replace(self, items=items, file=file_digest)

    # --- comparing versions ----------------------------------------------------------------------

    def has(self, item: Item) -> bool:
        return self._item_key(item) in self.items

    def differs(self, earlier: Fingerprints, item: Item, setting: str = WHOLE_ITEM) -> bool:
        """Returns whether the item, or this setting, was added, changed or removed."""
        item_key = self._item_key(item)
        old = earlier.items.get(item_key)
        new = self.items.get(item_key)
        if setting == WHOLE_ITEM or not new:
            return old != new
        if old == _INTERRUPTED:
            return True
        setting_key = self._setting_key(item_key, setting)
        old_digest = None if old is None else old.get(setting_key)
        return old_digest != new.get(setting_key)

    # --- what to store while a version is applied only in part -----------------------------------

    def attempted(self, earlier: Fingerprints) -> Fingerprints:
        """Returns the fingerprints by which every item of both versions counts as changed."""
        items = {item_key: dict(_INTERRUPTED) for item_key in earlier.items | self.items}
        return Fingerprints(self.salt, items, departed=earlier.departed)

    def except_for(self, pending: Collection[Item], earlier: Fingerprints) -> Fingerprints:
        """Returns the fingerprints by which the `pending` items still count as changed."""
        if not pending:
            return self
        pending_keys = {self._item_key(item) for item in pending}
        applied = {key: digests for key, digests in self.items.items() if key not in pending_keys}
        unapplied = {key: digests for key, digests in earlier.items.items() if key in pending_keys}
        return replace(self, items=applied | unapplied, file="")

    # --- the lists `inherited` and `departed` ----------------------------------------------------

    def with_inherited(self, items: Collection[Item]) -> Fingerprints:
        return replace(self, inherited=sorted(map(self._item_key, items)))

    def inherited_among(self, items: Collection[Item]) -> set[Item]:
        inherited_keys = set(self.inherited)
        return {item for item in items if self._item_key(item) in inherited_keys}

    def with_departed(self, users: Collection[Item]) -> Fingerprints:
        return replace(self, departed=sorted(map(self._item_key, users)))

    def has_departed(self, user: Item) -> bool:
        return self._item_key(user) in self.departed

    # --- digests ---------------------------------------------------------------------------------

    def _item_key(self, item: Item) -> str:
        if item.kind == SNS_SUBSCRIPTION:  # Volumes have its digest under this name.
            item = Item("binding", item.namespace, f"{item.name} (SNS subscription)")
        return self._digest(repr(tuple(item)))

    def _setting_key(self, item_key: str, setting: str) -> str:
        return self._digest(item_key + setting)

    def _digest(self, text: str) -> str:
        digest = hmac.digest(self.salt.encode(), text.encode(), "sha256")
        return digest[:_DIGEST_BYTES].hex()

    def _slow_digest(self, text: str) -> str:
        salt = self.salt.encode()
        return hashlib.pbkdf2_hmac("sha256", text.encode(), salt, ITERATIONS, _DIGEST_BYTES).hex()


def _values_as_json(item_settings: ItemSettings) -> dict[tuple[Item, str], list[str]]:
    """Returns the values of each setting of each item. An item that is listed twice has two."""
    values: dict[tuple[Item, str], list[str]] = defaultdict(list)
    for item, settings in item_settings:
        values.setdefault((item, WHOLE_ITEM), [])  # An item may have no settings.
        for setting, value in settings.items():
            text = json.dumps(value, sort_keys=True, default=_plain)
            values[item, setting].append(text)
    return values


def _plain(value: Any) -> object:
    """Converts what JSON cannot express."""
    if isinstance(value, Message):
        return value.SerializeToString(deterministic=True).hex()
    is_repeated_field = isinstance(value, Sequence) and not isinstance(value, bytes | bytearray)
    return list(value) if is_repeated_field else repr(value)
