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
