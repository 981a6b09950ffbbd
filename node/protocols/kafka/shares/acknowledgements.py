"""Validates the acknowledgement batches of a partition."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import Any

from node.api.topics.shares import Disposal, OffsetSettlement
from node.base.work.steps import Steps
from node.protocols.kafka.errors import KafkaCode, KafkaRefused, invalid_request

_DISPOSALS = dict(
    enumerate((Disposal.SKIP, Disposal.ACCEPT, Disposal.RELEASE, Disposal.REJECT, Disposal.RENEW))
)
_RUNS_PER_STEP, _RUN_US = 1_000, 2


def settlements_of(
    batches: Iterable[Any], *, is_renewal: bool, may_renew: bool
) -> Steps[list[OffsetSettlement]]:
    """Returns the runs of offsets that have one type. Raises KafkaRefused."""
    found: list[OffsetSettlement] = []
    offset = 0
    for batch in batches:
        types, count = batch.acknowledge_types, batch.last_offset - batch.first_offset + 1
        if batch.first_offset < offset or count < 1:
            raise invalid_request("the acknowledged offsets must ascend")
        if len(types) not in (1, count):
            raise invalid_request("a batch needs one acknowledge type, or one for each offset")
        offset = batch.first_offset
        for kind, same in groupby(types):
            if (disposal := _DISPOSALS.get(kind)) is None:
                raise invalid_request(f"{kind} is no acknowledge type")
            if disposal is Disposal.RENEW and not is_renewal:
                raise invalid_request("a request that renews locks must set IsRenewAck")
            if disposal is Disposal.RENEW and not may_renew:
                text = "the group's share.renew.acknowledge.enable is false"
                raise KafkaRefused(KafkaCode.INVALID_RECORD_STATE, text)
            end = offset + (count if len(types) == 1 else len(list(same)))
            found.append(OffsetSettlement(offset, end - 1, disposal))
            offset = end
            if len(found) % _RUNS_PER_STEP == 0:
                yield _RUNS_PER_STEP * _RUN_US
    return found
