"""Finds the call of the broker API that serves an RPC, for both gRPC and HTTP."""

from __future__ import annotations

import re
from typing import Any

from node.api.access.admission import ApiCall
from node.api.broker import BrokerApi

# The attribute of BrokerApi for each service. The messaging calls have names of their own.
_API_OF_SERVICE = {
    "quorumq.v1.AdminService": "admin",
    "quorumq.v1.MirrorService": "mirrors",
    "quorumq.v1.MqttService": "mqtt_admin",
    "quorumq.v1.PolicyService": "policies",
    "quorumq.v1.RoutingService": "routing",
    "quorumq.v1.ScheduleService": "schedules",
    "quorumq.v1.SecurityService": "security",
    "quorumq.v1.TransactionService": "transactions",
    "node.v1.BackupService": "backup",
    "node.v1.FeedService": "mirrors",
    "node.v1.ProvisioningService": "provisioning",
    "node.v1.VirtualHostService": "virtual_hosts",
}


def api_call(api: BrokerApi, path: str) -> ApiCall[Any, Any]:
    """Returns `api.admin.create_topic` for /quorumq.v1.AdminService/CreateTopic, and so on."""
    _, service, name = path.split("/")
    call: ApiCall[Any, Any] = getattr(getattr(api, _API_OF_SERVICE[service]), snake_case(name))
    return call


def snake_case(name: str) -> str:
    return re.sub(r"(?<=.)([A-Z])", r"_\1", name).lower()
