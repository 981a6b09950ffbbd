"""Checks and combines the settings of virtual hosts, in a node or in the command line."""

from __future__ import annotations

from copy import deepcopy

from node.base.rpc.errors import bad_request, check_within
from node.base.rpc.field_masks import refuse_unknown_fields
from node.v1.virtual_hosts_pb2 import PutVirtualHostRequest, VirtualHost

DESCRIPTION_LENGTH_MAX = 1_024
TAGS_MAX = 32
TAG_LENGTH_MAX = 255
LIMITS = {"max-connections": "connections_max", "max-queues": "queues_max"}  # by RabbitMQ's name
SETTINGS = ("description", "tags", "default_queue_type", *LIMITS.values())


def check_host(host: VirtualHost) -> None:
    """Raises RequestRefused."""
    refuse_unknown_fields(host, "host")
    if len(host.description) > DESCRIPTION_LENGTH_MAX:
        raise bad_request("description", f"has more than {DESCRIPTION_LENGTH_MAX} characters")
    check_within("tags", len(host.tags), 0, TAGS_MAX)
    if not all(0 < len(tag) <= TAG_LENGTH_MAX for tag in host.tags):
        raise bad_request("tags", f"a tag must have 1 to {TAG_LENGTH_MAX} characters")
    if host.default_queue_type not in ("", "classic", "quorum", "stream"):
        raise bad_request("default_queue_type", "must be one of classic, quorum, stream")


def changed_host(current: VirtualHost | None, change: PutVirtualHostRequest) -> VirtualHost:
    """Raises RequestRefused."""
    host = deepcopy(current) or VirtualHost()
    for field in change.fields:
        if field not in SETTINGS:
            raise bad_request("fields", f"must be among {', '.join(SETTINGS)}")
        host.ClearField(field)
    host.MergeFrom(change.host)
    check_host(host)
    return host
