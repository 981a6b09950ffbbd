"""The channel of forked processes passes the scenarios of test_channel.py against a gRPC server."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

import pytest

from node.base.rpc.call import Handler
from quorumq import h2_connection, methods
from quorumq.channel import CLUSTER_ID_HEADER, CallFailed
from quorumq.cluster_pin import WRONG_CLUSTER_TRAILER, ClusterPin
from quorumq.h2_channel import Http2Channel
from quorumq.v1 import messaging_pb2 as pb
from tests.client_harness.backends import GrpcBackend, Harness, Run, over_grpc
from tests.conformance import test_channel

SLOW = ("test_a_slow_reader", "test_a_thousand_streams")
SCENARIOS = [
    pytest.param(test, id=name, marks=[pytest.mark.longer] if name.startswith(SLOW) else [])
    for name, test in vars(test_channel).items()
    if name.startswith("test_") and list(inspect.signature(test).parameters) == ["run"]
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_conformance(scenario: Callable[[Run], None], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GrpcBackend, "channel", staticmethod(Http2Channel))
    scenario(over_grpc)


def test_the_cluster_id_is_checked_and_sent() -> None:
    received: dict[str, str] = {}

    async def commit(_request: Any, call: Any) -> pb.CommitResponse:
        received.update(call.invocation_metadata())
        return pb.CommitResponse()

    async def scenario(harness: Harness) -> None:
        await harness.backend.serve(9, {methods.COMMIT.path: Handler(methods.COMMIT, commit)})
        foreign, own = (Http2Channel(harness.backend.endpoint(number)) for number in (0, 9))
        await own.ready(30)
        pin = ClusterPin()
        pin.check(own.endpoint, "ours")
        foreign.use_pin(pin)
        own.use_pin(pin)
        with pytest.raises(CallFailed) as caught:
            await foreign.ready(30)
        assert WRONG_CLUSTER_TRAILER in caught.value.trailers
        await own.unary(methods.COMMIT, pb.CommitRequest(), timeout_s=30)
        assert received[CLUSTER_ID_HEADER] == "ours"
        await foreign.close()
        await own.close()

    over_grpc(scenario)


async def test_a_silent_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(h2_connection, "KEEPALIVE_S", 0.01)
    async with await asyncio.get_running_loop().create_server(
        asyncio.Protocol, "127.0.0.1", 0
    ) as server:
        channel = Http2Channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        with pytest.raises(CallFailed, match="no reply to a ping"):
            await channel.unary(methods.COMMIT, pb.CommitRequest(), timeout_s=30)
        await channel.close()
