"""Collects the records that one step of a redrive will move, by destination.

A source (redrive_sources.py) shows the plan its records in order. Each of them is

    ignored   if it does not match the request,
    planned   if it matches and has a destination (redrive_destinations.py), or
    stuck     if it cannot be moved. It stays where it is, and the operation reports why.
"""

from __future__ import annotations

from collections.abc import Callable

from node.base.filters.cel import BodyTooLarge, search_filter
from node.base.rpc.errors import RequestRefused
from node.base.work.pace import in_turns
from node.delivery.dead_letters.letters import (
    Letter,
)
from node.delivery.dead_letters.redrive_destinations import (
    Destination,
    Destinations,
)
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import records_pb2

LEASED = RequestRefused(
    "OPERATION_CONFLICT", "a consumer holds a message; pause the queue, and repeat the request"
)
_UNSEARCHED = RequestRefused(
    "RECORD_TOO_LARGE", "a body is too large for the filter; select the record by its position"
)

# This returns the fields that change if a record gets a new body, or raises RequestRefused.
ReplaceBody = Callable[[records_pb2.Record, bytes], records_pb2.Record]


class StepPlan:
    """Changes nothing in the partition, so a dry run builds the same plan and only counts it."""

    def __init__(
        self, wanted: admin.RedriveRequest, destinations: Destinations, replace_body: ReplaceBody
    ) -> None:
        self.offsets: dict[Destination, list[int]] = {}
        self.count = 0
        self.size_bytes = 0
        self.replacement = b""  # as in Redrive
        self.stuck_records = 0
        self.stuck: RequestRefused | None = None  # the first reason
        self.lacks_disk_space = False  # at some destination
        self._wanted = wanted
        self._filter = search_filter(wanted.filter) if wanted.filter else None
        self._destinations = destinations
        self._replace_body = replace_body

    async def consider(
        self, offset: int, letter: Letter, record: records_pb2.Record, *, is_leased: bool = False
    ) -> RequestRefused | None:
        """Plans to move a record if it matches. Returns the reason if it is stuck."""
        if not _is_wanted(self._wanted, letter, record):
            return None
        try:
            if self._filter and not await in_turns(self._filter.steps(record)):
                return None
        except BodyTooLarge:
            self.add_stuck(1, _UNSEARCHED)
            return _UNSEARCHED
        refused = LEASED if is_leased else self._replace(record)
        destination = refused or await self._destinations.reserve(letter, record)
        if isinstance(destination, RequestRefused):
            self.add_stuck(1, destination)
            return destination
        self.offsets.setdefault(destination, []).append(offset)
        self.count += 1
        self.size_bytes += record.ByteSize()
        return None

    def add_stuck(self, count: int, refused: RequestRefused) -> None:
        """Counts records that stay where they are."""
        self.stuck_records += count
        self.stuck = self.stuck or refused
        self.lacks_disk_space |= refused.reason == "DISK_FULL"

    def _replace(self, record: records_pb2.Record) -> RequestRefused | None:
        """Gives the record the request's body, if it has one, or returns why that does not fit."""
        if not self._wanted.HasField("value"):
            return None
        try:
            replacement = self._replace_body(record, self._wanted.value)
        except RequestRefused as refused:
            return refused
        record.MergeFrom(replacement)
        self.replacement = replacement.SerializeToString()
        return None


def _is_wanted(wanted: admin.RedriveRequest, letter: Letter, record: records_pb2.Record) -> bool:
    return (
        wanted.source_topic in ("", letter.topic)
        and wanted.source_subscription in ("", letter.subscription)
        and wanted.reason_contains in letter.reason
        and (not wanted.dedup_ids or record.dedup_id in wanted.dedup_ids)
        and not (wanted.selection.HasField("reason") and wanted.selection.reason != letter.reason)
        and (not wanted.HasField("key") or (record.HasField("key") and record.key == wanted.key))
    )
