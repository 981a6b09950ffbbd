"""Defines the RPCs of ProvisioningService and VirtualHostService, all of which may be repeated."""

from __future__ import annotations

from node.base.rpc.backup_methods import unary_method
from node.v1 import provisioning_pb2 as pb
from node.v1 import virtual_hosts_pb2 as hosts

_SERVICE = "ProvisioningService"
_HOSTS = "VirtualHostService"

LIST_RESOURCES = unary_method(pb.ListResourcesRequest, pb.ListResourcesResponse, _SERVICE)
PUT_RESOURCE = unary_method(pb.PutResourceRequest, pb.PutResourceResponse, _SERVICE)
COMPARE_PASSWORD = unary_method(pb.ComparePasswordRequest, pb.ComparePasswordResponse, _SERVICE)
CHECK_CALLS = unary_method(pb.CheckCallsRequest, pb.CheckCallsResponse, _SERVICE)
PREVIEW_CALLS = unary_method(pb.PreviewCallsRequest, pb.PreviewCallsResponse, _SERVICE)

LIST_VIRTUAL_HOSTS = unary_method(
    hosts.ListVirtualHostsRequest, hosts.ListVirtualHostsResponse, _HOSTS
)
PUT_VIRTUAL_HOST = unary_method(hosts.PutVirtualHostRequest, hosts.PutVirtualHostResponse, _HOSTS)
DELETE_VIRTUAL_HOST = unary_method(
    hosts.DeleteVirtualHostRequest, hosts.DeleteVirtualHostResponse, _HOSTS
)
