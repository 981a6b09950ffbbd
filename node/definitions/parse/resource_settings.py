"""Changes some settings of a topic, subscription or queue, and keeps the others.

The settings are those of the file's form, because one of them can determine several fields of a
Resource, and one field holds all attributes of an SQS queue.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

from node.api.provisioning import rules
from node.definitions.parse import sections as s
from node.definitions.parse.document import Fields, parse, written
from node.definitions.plan.planner import Conflict
from node.definitions.plan.settings import IsSelected, Settings, flat, merged, nested
from node.protocols.rabbitmq_json.items import InvalidDefinitions
from node.v1.provisioning_pb2 import Resource

_OVERRIDES = ("delivery", "storage")  # In a queue, these override what its other settings imply.


def stated_settings(resource: Resource) -> Settings:
    """Returns the settings of a file's resource, with those that an export would leave out."""
    storage = written(resource.storage)
    chosen = {name: storage[name] for name in rules.KEPT_STORAGE if name in storage}
    return _exported(resource) | flat({"storage": chosen} if resource.queue else chosen)


def merged_resource(current: Resource, wanted: Resource, is_selected: IsSelected) -> Resource:
    """Raises Conflict if the selected settings do not suit the others."""
    section = s.section_of(s.resource_item(wanted))
    old = _exported(current)
    stated = stated_settings(wanted)
    settings = merged(old, stated, is_selected)
    if settings == stated:
        return wanted
    try:
        for name in _outdated_overrides(old, settings) if wanted.queue else ():
            if name not in stated:
                settings.pop(name, None)
        return _read(section, settings)
    except InvalidDefinitions as error:
        problem = str(error).removeprefix("line 1: ").removeprefix("the file: ")
        raise Conflict(f"The edit does not suit its other settings: {problem}.") from None


def _outdated_overrides(old: Settings, new: Settings) -> Iterator[str]:
    """Yields the overrides that would hide a change, because they set a field that it implies."""
    before = _read(s.QUEUES, _without_overrides(old))
    after = _read(s.QUEUES, _without_overrides(new))
    for part in _OVERRIDES:
        for name in rules.differing(getattr(before, part), getattr(after, part)):
            yield f"{part}.{name}"


def _without_overrides(settings: Settings) -> Settings:
    return {name: one for name, one in settings.items() if name.split(".")[0] not in _OVERRIDES}


def _exported(resource: Resource) -> Settings:
    return flat(s.section_of(s.resource_item(resource)).write(resource))


def _read(section: s.Section, settings: Settings) -> Resource:
    value = parse(json.dumps(nested(settings)).encode())
    fields = Fields(value)
    with value.blamed():
        resource: Resource = section.read(fields)
    fields.finish()
    return resource
