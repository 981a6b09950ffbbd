"""TransferLeader answers when somebody else leads."""

from __future__ import annotations

from typing import Any

import pytest

from cluster.api import Leadership
from cluster.controller.catalog import Catalog
from node.api.admin.leaders import AdminLeaders
from node.base.rpc.call import Deadline
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import errors_pb2


class Elections:
    """Of the controller, as its router and cluster tell them. Each attempt is followed by the next
    of `leaderships`."""

    def __init__(self, *leaderships: Leadership) -> None:
        self.left = list(leaderships)
        self.catalog = Catalog()
        self.disk = self

    def allowing_for_writes(self, timeout_s: float, _writes: int) -> float:
        return timeout_s

    async def hold(
        self, group_id: int, deadline: Deadline, *, not_this: Leadership | None = None
    ) -> Leadership:
        assert self.left[0] != not_this
        return self.left[0]

    async def transfer_leadership(self, group_id: int, *, from_node: int, to_node: int) -> None:
        assert from_node == self.left.pop(0)[0]

    def leader(self, group_id: int) -> errors_pb2.Leader:
        return errors_pb2.Leader(node_id=self.left[0][0], leader_epoch=self.left[0][1])


class WithoutDeadline:
    def time_remaining(self) -> None: ...

    def peer(self) -> str:
        return ""


async def test_a_leader_that_is_elected_again_has_handed_nothing_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def heirs(*_: Any) -> list[int]:
        return [2]

    monkeypatch.setattr(AdminLeaders, "_candidates", heirs)
    elections: Any = Elections((1, 5), (1, 7), (2, 8))
    leaders = AdminLeaders(elections, elections, elections, views=elections)
    answer = await leaders.transfer_leader(pb.TransferLeaderRequest(), WithoutDeadline())
    assert (answer.leader.node_id, answer.leader.leader_epoch) == (2, 8)
