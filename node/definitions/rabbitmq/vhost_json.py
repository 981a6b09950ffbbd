"""Reads the settings and limits of virtual hosts from an export.

The functions raise InvalidDefinitions or RequestRefused.
"""

from __future__ import annotations

from dataclasses import replace

from node.api.virtual_host_rules import LIMITS, check_host
from node.protocols.rabbitmq_json.items import Definition, InvalidDefinitions
from node.v1.virtual_hosts_pb2 import PutVirtualHostRequest, VirtualHost

_LIMIT_MAX = 2**32 - 1


def settings_of(vhost: Definition) -> PutVirtualHostRequest:
    """As in RabbitMQ, the default queue type stays unless another is given."""
    if vhost.fields.keys() <= {"name"}:
        return PutVirtualHostRequest()
    given = replace(vhost, fields={**vhost.fields, **vhost.table("metadata")})
    for name in ("tracing", "protected_from_deletion"):
        if given.get(name, bool, False):
            raise InvalidDefinitions(f"{given.location}: {name} is not supported")
    host = VirtualHost(description=given.get("description", str, ""), tags=_tags(given))
    queue_type = given.get("default_queue_type", str, "")
    if queue_type != "undefined":
        host.default_queue_type = queue_type
    check_host(host)
    return PutVirtualHostRequest(host=host, fields=["description", "tags"])


def _tags(given: Definition) -> list[str]:
    tags = given.fields.get("tags")
    if not isinstance(tags, list):
        tags = given.get("tags", str, "").split(",")
    stripped = (str(tag).strip() for tag in tags)
    return [tag for tag in stripped if tag]


def limits_of(parameter: Definition) -> PutVirtualHostRequest:
    """The parameter replaces all limits. A negative one means that there is none."""
    given = parameter.inner("value")
    change = PutVirtualHostRequest(fields=LIMITS.values())
    for name in given.fields:
        if name not in LIMITS:
            raise InvalidDefinitions(f"{given.location} can have only {' and '.join(LIMITS)}")
        limit = given.get(name, int)
        if limit >= 0:
            setattr(change.host, LIMITS[name], min(limit, _LIMIT_MAX))
    return change
