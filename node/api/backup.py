"""Lists the calls of BackupService, all of which need the cluster's admin right."""

from __future__ import annotations

from node.api.access.admission import Admission
from node.api.access.rules import ADMIN_CLUSTER, EXPORT_ALL, EXPORT_CATALOG, IMPORT_ALL
from node.base.rpc.call import HOLD_S, Call, Deadline
from node.messaging.backup.exporter import BackupExporter
from node.messaging.backup.importer import BackupImporter
from node.messaging.policies.arrivals import ArrivalEstimator
from node.v1 import backup_pb2 as pb


class BackupApi:
    """Offers each RPC of backup.proto as `await api.backup.rpc_name(request, context)`.

    Reading the catalog and capturing a partition change nothing, but they are audited because they
    reveal secrets and records. The calls that then move the data page by page are not.
    """

    def __init__(
        self,
        exporter: BackupExporter,
        importer: BackupImporter,
        arrivals: ArrivalEstimator,
        admission: Admission,
    ) -> None:
        self._arrivals = arrivals
        reading = exporter.shared
        query = admission.query
        audited = admission.change
        rule = ADMIN_CLUSTER
        self.export_catalog = audited("ExportCatalog", exporter.export_catalog, EXPORT_CATALOG)
        self.capture_partition = audited("CapturePartition", exporter.capture_partition, EXPORT_ALL)
        self.export_state = query("ExportState", exporter.export_state, EXPORT_ALL)
        self.export_records = query("ExportRecords", exporter.export_records, EXPORT_ALL)
        self.inspect_partition = query("InspectPartition", exporter.inspect_partition, EXPORT_ALL)
        self.hold_commits = audited("HoldCommits", exporter.hold_commits, EXPORT_ALL)
        self.hold_settlements = audited("HoldSettlements", exporter.hold_settlements, EXPORT_ALL)
        self.begin_restore = audited("BeginRestore", importer.begin_restore, IMPORT_ALL)
        self.import_catalog = audited("ImportCatalog", importer.import_catalog, IMPORT_ALL)
        self.import_partition = query("ImportPartition", importer.import_partition, IMPORT_ALL)
        self.end_restore = audited("EndRestore", importer.end_restore, rule)
        self.list_shared_topics = query("ListSharedTopics", reading.list_shared_topics, EXPORT_ALL)
        self.export_topics = query("ExportTopics", reading.export_topics, EXPORT_ALL)
        self.export_instances = audited("ExportInstances", reading.export_instances, EXPORT_ALL)
        self.list_transfers = query("ListTransfers", reading.list_transfers, EXPORT_ALL)
        self.begin_shared_restore = audited(
            "BeginSharedRestore", importer.begin_shared_restore, IMPORT_ALL
        )
        self.import_instances = query("ImportInstances", importer.import_instances, IMPORT_ALL)
        self.end_shared_restore = audited("EndSharedRestore", importer.end_shared_restore, rule)
        self.estimate_restore = query("EstimateRestore", self._estimate, IMPORT_ALL)

    async def _estimate(
        self, request: pb.EstimateRestoreRequest, call: Call
    ) -> pb.EstimateRestoreResponse:
        deadline = Deadline(min(HOLD_S, Deadline.of(call).left_s()) / 2)
        impact = await self._arrivals.of_copies(request.numbers, request.count, deadline)
        return pb.EstimateRestoreResponse(impact=impact)
