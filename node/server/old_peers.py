"""Looks for running peers of a release that is too old, before the data directory is touched.

Only the addresses in `peers` are known at that time. cluster/old_catalog.py finds the other
members later, and those that start after this node.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from contextlib import suppress
from typing import cast

from cluster.calls import PeerCalls
from cluster.controller import commands as c
from cluster.founding import GREET, REGISTER, announced
from cluster.identity import Identity
from cluster.interfaces import PeerError, Receiver
from cluster.old_releases import PeerTooOld, refuse_old_cluster, refuse_old_node
from cluster.transport import TcpTransport
from cluster.v1 import calls_pb2 as pb
from node.base import startup
from node.base.config import NodeConfig
from node.server.tls_setup import load_tls
from node.store.storage.folder import read_identity

_TIMEOUT_S = 1.0
_IMPOSSIBLE_VERSION = 2**32 - 1


async def refuse_old_peers(config: NodeConfig) -> None:
    """Raises WrongVersion if a peer that answers is too old, and BadTlsFiles."""
    endpoints = [at for node_id, at in dict(config.peers).items() if node_id != config.node_id]
    if not endpoints:
        return
    identity = Identity(
        node_id=config.node_id,
        incarnation=secrets.token_hex(16),
        boot_id=secrets.token_hex(8),
        endpoint=config.peer_advertise,
        cluster_id=_stored_cluster_id(config),
    )
    transport = TcpTransport(
        cast(Receiver, None),  # Only Raft streams need one.
        identity,
        random.Random(),
        on_failure=lambda _name, _error: None,  # The node itself meets the same failure.
        tls=load_tls(config),
    )
    calls = PeerCalls(config.node_id, transport)
    try:
        findings = await asyncio.gather(*(_examine(calls, identity, at) for at in endpoints))
    finally:
        await transport.close()
    if finding := next(filter(None, findings), ""):
        raise startup.WrongVersion(f"{finding}. Nothing was changed")


def _stored_cluster_id(config: NodeConfig) -> str:
    with suppress(startup.StartupError, OSError):  # Opening the directory reports these.
        if stored := read_identity(config.data_dir):
            return stored.cluster_id or stored.former_cluster_id or ""
    return ""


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
