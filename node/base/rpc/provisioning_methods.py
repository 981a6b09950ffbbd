"""Defines the RPCs of node.v1.ProvisioningService, all of which may be repeated."""

from __future__ import annotations

from node.base.rpc.backup_methods import unary_method
from node.v1 import provisioning_pb2 as pb

_SERVICE = "ProvisioningService"

LIST_RESOURCES = unary_method(pb.ListResourcesRequest, pb.ListResourcesResponse, _SERVICE)
PUT_RESOURCE = unary_method(pb.PutResourceRequest, pb.PutResourceResponse, _SERVICE)
COMPARE_PASSWORD = unary_method(pb.ComparePasswordRequest, pb.ComparePasswordResponse, _SERVICE)
CHECK_CALLS = unary_method(pb.CheckCallsRequest, pb.CheckCallsResponse, _SERVICE)
