"""Defines the RPCs of node.v1.BackupService, all of which may be repeated."""

from __future__ import annotations

from node.v1 import backup_pb2 as pb
from quorumq.channel import Kind, M, Method, N, method


def _method(request: type[M], response: type[N]) -> Method[M, N]:
    path = "/node.v1.BackupService/" + request.__name__.removesuffix("Request")
    return method(path, Kind.UNARY, request, response, repeatable=True)


EXPORT_CATALOG = _method(pb.ExportCatalogRequest, pb.ExportCatalogResponse)
CAPTURE_PARTITION = _method(pb.CapturePartitionRequest, pb.CapturePartitionResponse)
EXPORT_STATE = _method(pb.ExportStateRequest, pb.ExportStateResponse)
EXPORT_RECORDS = _method(pb.ExportRecordsRequest, pb.ExportRecordsResponse)
INSPECT_PARTITION = _method(pb.InspectPartitionRequest, pb.InspectPartitionResponse)
HOLD_COMMITS = _method(pb.HoldCommitsRequest, pb.HoldCommitsResponse)
BEGIN_RESTORE = _method(pb.BeginRestoreRequest, pb.BeginRestoreResponse)
IMPORT_CATALOG = _method(pb.ImportCatalogRequest, pb.ImportCatalogResponse)
IMPORT_PARTITION = _method(pb.ImportPartitionRequest, pb.ImportPartitionResponse)
END_RESTORE = _method(pb.EndRestoreRequest, pb.EndRestoreResponse)
LIST_SHARED_TOPICS = _method(pb.ListSharedTopicsRequest, pb.ListSharedTopicsResponse)
EXPORT_TOPICS = _method(pb.ExportTopicsRequest, pb.ExportTopicsResponse)
EXPORT_INSTANCES = _method(pb.ExportInstancesRequest, pb.ExportInstancesResponse)
LIST_TRANSFERS = _method(pb.ListTransfersRequest, pb.ListTransfersResponse)
BEGIN_SHARED_RESTORE = _method(pb.BeginSharedRestoreRequest, pb.BeginSharedRestoreResponse)
IMPORT_INSTANCES = _method(pb.ImportInstancesRequest, pb.ImportInstancesResponse)
END_SHARED_RESTORE = _method(pb.EndSharedRestoreRequest, pb.EndSharedRestoreResponse)
ESTIMATE_RESTORE = _method(pb.EstimateRestoreRequest, pb.EstimateRestoreResponse)
