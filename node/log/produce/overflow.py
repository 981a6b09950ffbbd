"""Defines how the leader of a full queue refuses a batch, and how its sender reads the refusal."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from node.base.records.compression import decompressed
from node.base.rpc.errors import RequestRefused
from node.partition.commands import Append
from node.store.replica.local import LocalReplica
from quorumq.v1 import errors_pb2 as pb
from quorumq.v1.records_pb2 import Record, RecordBatch

# The names under which `Error.limit` carries the two counts of an Overflow.
_FITTING = "queue_fitting_records"
_REFUSED = "queue_refused_records"

# The leader calls this before it proposes an Append. It returns False if it cannot decide yet, and
# raises RequestRefused if the batch must not be stored.
AppendGate = Callable[[LocalReplica, Append], bool]


class Overflow(NamedTuple):
    """Describes a batch of which nothing is stored. Either its first `fitting` records would fit
    as a batch of their own, or its first `refused` records do not fit."""

    fitting: int
    refused: int

    def refusal(self) -> RequestRefused:
        text = "the queue has reached its maximum length"
        if self.fitting:
            text = f"the queue has room for only the first {self.fitting} records of the batch"
        limit = (_FITTING, self.fitting) if self.fitting else (_REFUSED, self.refused)
        return RequestRefused("QUOTA", text, limit=limit)


def overflow_of(error: pb.Error) -> Overflow | None:
    """Returns None unless a full queue caused the error."""
    if error.limit.name == _FITTING:
        return Overflow(error.limit.value, 0)
    return Overflow(0, error.limit.value) if error.limit.name == _REFUSED else None


def records_in(append: Append) -> Sequence[Record]:
    return RecordBatch.FromString(decompressed(bytes(append.batch))).records.records
