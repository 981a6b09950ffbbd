"""Defines the RPCs of node.v1.BackupService, all of which may be repeated."""

from __future__ import annotations

from node.v1 import backup_pb2 as pb
from quorumq.channel import Kind, Method, WireMessage, method


def unary_method[M: WireMessage, N: WireMessage](
    request: type[M], response: type[N], service: str = "BackupService"
) -> Method[M, N]:
    """Declares a repeatable call that is named after its request."""
    path = f"/node.v1.{service}/" + request.__name__.removesuffix("Request")
    return method(path, Kind.UNARY, request, response, repeatable=True)


EXPORT_CATALOG = unary_method(pb.ExportCatalogRequest, pb.ExportCatalogResponse)
CAPTURE_PARTITION = unary_method(pb.CapturePartitionRequest, pb.CapturePartitionResponse)
EXPORT_STATE = unary_method(pb.ExportStateRequest, pb.ExportStateResponse)
EXPORT_RECORDS = unary_method(pb.ExportRecordsRequest, pb.ExportRecordsResponse)
INSPECT_PARTITION = unary_method(pb.InspectPartitionRequest, pb.InspectPartitionResponse)
HOLD_COMMITS = unary_method(pb.HoldCommitsRequest, pb.HoldCommitsResponse)
HOLD_SETTLEMENTS = unary_method(pb.HoldSettlementsRequest, pb.HoldSettlementsResponse)
BEGIN_RESTORE = unary_method(pb.BeginRestoreRequest, pb.BeginRestoreResponse)
IMPORT_CATALOG = unary_method(pb.ImportCatalogRequest, pb.ImportCatalogResponse)
IMPORT_PARTITION = unary_method(pb.ImportPartitionRequest, pb.ImportPartitionResponse)
END_RESTORE = unary_method(pb.EndRestoreRequest, pb.EndRestoreResponse)
LIST_SHARED_TOPICS = unary_method(pb.ListSharedTopicsRequest, pb.ListSharedTopicsResponse)
EXPORT_TOPICS = unary_method(pb.ExportTopicsRequest, pb.ExportTopicsResponse)
EXPORT_INSTANCES = unary_method(pb.ExportInstancesRequest, pb.ExportInstancesResponse)
LIST_TRANSFERS = unary_method(pb.ListTransfersRequest, pb.ListTransfersResponse)
BEGIN_SHARED_RESTORE = unary_method(pb.BeginSharedRestoreRequest, pb.BeginSharedRestoreResponse)
IMPORT_INSTANCES = unary_method(pb.ImportInstancesRequest, pb.ImportInstancesResponse)
END_SHARED_RESTORE = unary_method(pb.EndSharedRestoreRequest, pb.EndSharedRestoreResponse)
ESTIMATE_RESTORE = unary_method(pb.EstimateRestoreRequest, pb.EstimateRestoreResponse)
