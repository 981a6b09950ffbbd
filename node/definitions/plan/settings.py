"""Splits a definition into named settings, so that a run can change some and keep the others.

A setting inside a nested message or mapping has a name such as `storage.retention_ms`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from google.protobuf.message import Message

Settings = dict[str, Any]
IsSelected = Callable[[str], bool]  # It takes the name of a setting.


def merged(current: Settings, wanted: Settings, is_selected: IsSelected) -> Settings:
    """Returns the selected settings as they are `wanted`, even if absent, and the others as they
    are now."""
    kept = {name: value for name, value in current.items() if not is_selected(name)}
    return kept | {name: value for name, value in wanted.items() if is_selected(name)}


def merged_message[M: Message](current: M, wanted: M, is_selected: IsSelected) -> M:
    settings = merged(message_settings(current), message_settings(wanted), is_selected)
    parts: Settings = {
        field.name: {} for field, value in wanted.ListFields() if isinstance(value, Message)
    }
    return type(wanted)(**(parts | nested(settings)))


def message_settings(message: Message) -> Settings:
    fields = _fields(message).items()
    return flat({name: _fields(one) if isinstance(one, Message) else one for name, one in fields})


def flat(document: Mapping[str, Any]) -> Settings:
    """Replaces each mapping at the top level with its entries."""
    settings: Settings = {}
    for name, value in document.items():
        if isinstance(value, dict):
            settings |= {f"{name}.{key}": inner for key, inner in value.items()}
        else:
            settings[name] = value
    return settings


def nested(settings: Settings) -> dict[str, Any]:
    """Reverses `flat`."""
    document: dict[str, Any] = {}
    for name, value in settings.items():
        part, dot, key = name.partition(".")
        if dot:
            document.setdefault(part, {})[key] = value
        else:
            document[name] = value
    return document


def _fields(message: Message) -> Settings:
    return {field.name: value for field, value in message.ListFields()}
