"""Reads the JSON that `rabbitmqctl export_definitions` and the management plugin write."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from node.protocols.rabbitmq_json.items import Definition, InvalidDefinitions
from quorumq.v1.queues_pb2 import QueueConfig
from quorumq.v1.routing_pb2 import ExchangeConfig

FILE_BYTES_MAX = 256 << 20
DEFAULT_VHOST = "/"

_TOPOLOGY = ("queues", "exchanges", "bindings")
SECTIONS = (
    *("vhosts", *_TOPOLOGY, "policies", "parameters", "global_parameters"),
    *("users", "permissions", "topic_permissions"),
)
# RabbitMQ writes its version into every export, but also loads hand-written files without one.
_KEYS_OF_RABBITMQ = {"rabbit_version", "rabbitmq_version", "vhosts", "permissions", "parameters"}
_COMMON_KEYS = {"type", "durable", "auto_delete", "internal"}
# For each section that both formats have, the keys that an item has only in quorumq's.
_NATIVE_KEYS = {
    "queues": {
        *set(QueueConfig.DESCRIPTOR.fields_by_name) - _COMMON_KEYS,
        *("namespace", "topic", "subscription", "start", "policy", "delivery", "storage"),
        *("attributes", "tags", "kafka_configs"),
    },
    "exchanges": {"namespace", *set(ExchangeConfig.DESCRIPTOR.fields_by_name) - _COMMON_KEYS},
    "bindings": {"namespace", "queue", "exchange"},
    "policies": {"namespace", "target", "is_operator", "settings", "matching"},
    "users": {"disabled"},
}


def is_export(data: bytes) -> bool:
    """Tells RabbitMQ's format from quorumq's, by keys that only it has."""
    try:
        document = json.loads(data)
    except ValueError, RecursionError:
        return False
    if not isinstance(document, dict):
        return False
    items = (item for value in document.values() if isinstance(value, list) for item in value)
    names_vhost = any(isinstance(item, dict) and "vhost" in item for item in items)
    return names_vhost or not _KEYS_OF_RABBITMQ.isdisjoint(document)


class DefinitionsFile:
    """Offers the items of one virtual host, or of all if `vhost` is None.

    The export of a single virtual host has no `vhost` fields. Its items belong to `vhost`.
    """

    def __init__(self, data: bytes, vhost: str | None) -> None:
        self._document = document = _parsed(data)
        self._only = vhost  # the filter
        original = Definition("the file", "", document).get("original_vhost_name", str, "")
        self._implied = vhost or original or DEFAULT_VHOST  # of the items that name none
        self.is_filtered = vhost is not None
        # The report shows this, lest the topology of one application land unnoticed in `default`.
        self.is_vhost_assumed = not (vhost or original) and any(
            "vhost" not in item.fields
            for name in (*_TOPOLOGY, "policies")
            for item in self.items(name)
        )
        if vhost is not None:
            self._require_vhost(vhost)

    def _require_vhost(self, vhost: str) -> None:
        sections = ("vhosts", *_TOPOLOGY)
        names = sorted({item.vhost for name in sections for item in self._all(name)})
        if names and vhost not in names:
            listed = ", ".join(map(repr, names))
            raise InvalidDefinitions(f"the file has no virtual host {vhost!r}, only {listed}")

    def refuse_native_keys(self) -> None:
        """Raises InvalidDefinitions if an item has a key of quorumq's format, whose setting would
        be lost. Other unknown keys are ignored, as in RabbitMQ."""
        for section, native_keys in _NATIVE_KEYS.items():
            for item in self._all(section):
                if keys := native_keys.intersection(item.fields):
                    raise InvalidDefinitions(
                        f"{item.location} has the key {min(keys)}, which belongs to quorumq's"
                        " format; use `quorumq definitions apply` for a file in that format"
                    )

    def items(self, section: str) -> Iterator[Definition]:
        for item in self._all(section):
            if self._only in (None, item.vhost) or section in ("users", "global_parameters"):
                yield item

    def has_section(self, section: str) -> bool:
        return section in self._document

    def unknown_sections(self) -> list[str]:
        known = (*SECTIONS, "limits", "tags")
        return [
            name
            for name, value in self._document.items()
            if isinstance(value, list) and value and name not in known
        ]

    def _all(self, section: str) -> Iterator[Definition]:
        items = self._document.get(section) or []
        if not isinstance(items, list):
            raise InvalidDefinitions(f"{section} must be a list")
        for number, fields in enumerate(items):
            location = f"{section}[{number}]"
            if not isinstance(fields, dict):
                raise InvalidDefinitions(f"{location} must be an object")
            name = "name" if section == "vhosts" else "vhost"
            vhost = Definition(location, "", fields).get(name, str, self._implied)
            yield Definition(location, vhost, fields)


def _parsed(data: bytes) -> dict[str, Any]:
    if len(data) > FILE_BYTES_MAX:
        raise InvalidDefinitions(f"the file is larger than {FILE_BYTES_MAX >> 20} MiB")
    try:
        # Given bytes, the parser detects UTF-16, UTF-32 and byte order marks.
        document = json.loads(data)
        json.dumps(document, ensure_ascii=False).encode()  # This fails on unpaired surrogates.
    except UnicodeDecodeError as error:
        raise InvalidDefinitions("the file is not UTF-8 text; save it as UTF-8") from error
    except UnicodeEncodeError as error:
        problem = "the file is not valid Unicode, because it has half of a surrogate pair"
        raise InvalidDefinitions(problem) from error
    except (ValueError, RecursionError) as error:
        advice = "export the definitions in RabbitMQ's management UI"
        raise InvalidDefinitions(f"the file is not valid JSON: {error}; {advice}") from error
    if not isinstance(document, dict) or document.keys().isdisjoint(SECTIONS):
        advice = "export them in RabbitMQ's management UI"
        raise InvalidDefinitions(f"the file has no RabbitMQ definitions; {advice}")
    return document
