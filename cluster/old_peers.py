"""Asks peers whether they are too old, on behalf of a node that has not started yet."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable
from typing import cast

from cluster.calls import PeerCalls
from cluster.controller import commands as c
from cluster.founding import GREET, REGISTER, announced
from cluster.identity import Identity
from cluster.interfaces import PeerError, Receiver
from cluster.old_releases import PeerTooOld, refuse_old_cluster, refuse_old_node
from cluster.peer_tls import PeerTls
from cluster.transport import TcpTransport
from cluster.v1 import calls_pb2 as pb

_TIMEOUT_S = 1.0
_IMPOSSIBLE_VERSION = 2**32 - 1


async def find_old_peer(identity: Identity, endpoints: Iterable[str], tls: PeerTls | None) -> str:
    """Returns why one of the peers that answer is too old, or "" if none is."""
    transport = TcpTransport(
        cast(Receiver, None),  # Only Raft streams need one.
        identity,
        random.Random(),
        on_failure=lambda _name, _error: None,  # The node itself meets the same failure.
        tls=tls,
    )
    calls = PeerCalls(identity.node_id, transport)
    try:
        findings = await asyncio.gather(*(_examine(calls, identity, at) for at in endpoints))
    finally:
        await transport.close()
    return next(filter(None, findings), "")


async def _examine(calls: PeerCalls, me: Identity, endpoint: str) -> str:
    """Returns why the peer is too old, or "" if it is not or does not answer."""
    request = pb.GreetRequest(cluster_id=me.cluster_id)
    try:
        greeting = await calls.ask(0, GREET, request, timeout_s=_TIMEOUT_S, endpoint=endpoint)
        if greeting.HasField("member"):
            refuse_old_node(announced(greeting.member))
        else:
            probe = _impossible_registration(me)
            reply = await calls.ask(0, REGISTER, probe, timeout_s=_TIMEOUT_S, endpoint=endpoint)
            refuse_old_cluster(reply, endpoint)
    except PeerTooOld as error:
        return str(error)
    except PeerError:
        pass
    return ""


def _impossible_registration(me: Identity) -> c.RegisterMember:
    """A cluster tells its version to a node that is not a member only when it refuses that node."""
    announcement = c.Announcement(
        node_id=me.node_id,
        incarnation=me.incarnation,
        peer_endpoint=me.endpoint,
        advertised=me.endpoint,
        machine_version_min=_IMPOSSIBLE_VERSION,
        machine_version_max=_IMPOSSIBLE_VERSION,
    )
    return c.RegisterMember(member=announcement)
