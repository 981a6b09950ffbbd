"""Reduces a catalog to what two clusters with the same definitions have in common.

It reads the stored rows, and shares no code with the export. A field is compared unless it is named
here, so a new one fails the comparison until the export has it.
"""

import json
from dataclasses import asdict

from google.protobuf.json_format import MessageToDict

from node.base.rpc.readable_names import readable
from node.store.metadata import kinds
from node.store.metadata.former_queues import former_queue
from node.store.metadata.objects import model as objects
from node.store.metadata.policies.topics import topic_factor
from node.store.metadata.topics.kafka_configs import kafka_configs_of
from node.v1.objects_pb2 import QueueDefinition
from quorumq.v1.admin_pb2 import SubscriptionConfig, TopicConfig
from quorumq.v1.policies_pb2 import Policy

_IDENTITY = {"number", "topic", "topic_id", "subscription_id", "group_ids", "request_id"}
_HISTORY = {"created_at_ms", "modified_at_ms", "revision", "settings_version", "founders"}
_OF_STORED_MESSAGES = {"start", "denied_sources"}
_IGNORED = _IDENTITY | _HISTORY | _OF_STORED_MESSAGES
_DEFAULT_TYPE = "settings.declared.arguments_json.x-queue-type", "classic"  # It can be left out.


def comparable(catalog):
    """Returns the fields of each row, by its kind and name."""
    rows = [row for table in catalog.tables() for row in table.rows.values()]
    for shared in catalog.shared.rows():
        rows += shared.topic, *shared.subscriptions, *shared.objects
    return {_key(catalog, row): _fields(catalog, row) for row in rows if _is_definition(row)}


def _is_definition(row):
    kind = kinds.BY_TYPE.get(type(row))
    if kind is kinds.TOPIC:
        return not row.is_internal
    if kind is kinds.OBJECT:
        return row.kind not in (objects.NODE_KIND, objects.GROUP_KIND)
    return kind not in (None, kinds.TOKEN, kinds.PRODUCER)


def _key(catalog, row):
    match kind := kinds.kind_of(row):
        case kinds.TOPIC:
            return "topic", row.name
        case kinds.SUBSCRIPTION:
            return "subscription", catalog.topic(row.topic).name, row.name
        case kinds.BINDING:
            return "binding", row.queue_key, *row.identity
        case kinds.OBJECT:
            return row.kind, row.name
    return kind.tag, *kind.key_values(row)


def _fields(catalog, row):
    fields = {name: value for name, value in asdict(row).items() if name not in _IGNORED}
    match kinds.kind_of(row):
        case kinds.TOPIC:
            fields["settings"] = _decoded(TopicConfig, row.settings)
            if topic_factor(catalog, row):  # A file cannot ask for replicas on future nodes.
                fields["settings"].pop("replication_factor", None)
            fields["kafka_configs"] = kafka_configs_of(row.settings)
            fields["former_queue"] = former_queue(row.settings)
        case kinds.SUBSCRIPTION:
            fields["settings"] = _decoded(SubscriptionConfig, row.settings)
        case kinds.OBJECT if row.kind == objects.QUEUE_KIND:
            fields["value"] = _decoded(QueueDefinition, row.value)
        case kinds.OBJECT if row.kind in objects.POLICY_KINDS:
            fields["value"] = _decoded(Policy, row.value)
            fields["value"].pop("earlier_ttls", None)  # They apply only to stored messages.
    return dict(pair for pair in _flattened(fields) if pair != _DEFAULT_TYPE)


def _decoded(message_type, data):
    return MessageToDict(message_type.FromString(data), preserving_proto_field_name=True)


def _flattened(fields, prefix=""):
    for name, stored in fields.items():
        value = json.loads(stored or "{}") if name.endswith("_json") else stored
        if isinstance(value, dict):
            yield from _flattened(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def is_listed(key, export):
    """Returns whether the omissions name a row, or the queue or topic that it belongs to."""
    kind, resource, *rest = key
    name = resource.removeprefix("default/")
    labels = [f"queue {name}", f"topic {name}"]
    if kind == "subscription":
        labels.append(f"subscription {rest[0]} of {name}")
    return any(f"# Omitted: {readable(label)}\n" in export for label in labels)


def differences(original, copy):
    found = [f"the copy lacks {key}" for key in original.keys() - copy.keys()]
    found += [f"only the copy has {key}" for key in copy.keys() - original.keys()]
    for key in original.keys() & copy.keys():
        old, new = original[key], copy[key]
        changed = (name for name in old | new if old.get(name) != new.get(name))
        found += [f"{name} is {new.get(name)!r}, not {old.get(name)!r}: {key}" for name in changed]
    return sorted(found)
