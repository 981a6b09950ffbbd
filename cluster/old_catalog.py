"""Raises the catalog of an old release to SERVED_VERSION_MIN, after all its nodes have stopped.

The catalog activates a version only if every member has registered its support. A member that is
down cannot do that, so the others register it with that version. If it returns with its old
release, it finds an unknown version and exits. Both steps are ordinary commands, so any node can
take them, or repeat them after a crash.

Until then, this node changes nothing else in the catalog and opens no partition. If it finds an old
node running, it can therefore exit without having harmed the cluster.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace

from cluster import features
from cluster.controller import commands as c
from cluster.controller.access import ControllerAccess
from cluster.controller.model import Member
from cluster.errors import ControllerUnavailable
from cluster.founding import GREET, announced
from cluster.host import Host
from cluster.old_releases import PeerTooOld, refuse_old_node
from cluster.v1 import calls_pb2 as pb

logger = logging.getLogger(__name__)

_GREET_TIMEOUT_S = 1.0
# A command must not wait for a new majority, which old nodes that have started meanwhile may form.
_PROPOSAL_TIMEOUT_MS = 1_000
_PAUSE_S = 0.1


async def raise_old_catalog(
    host: Host, controller: ControllerAccess, failed: Callable[[BaseException], None]
) -> None:
    """Returns when the local catalog may be served, or after passing PeerTooOld to `failed`."""
    await controller.shows(1)  # A new cluster gets its version when it is founded.
    try:
        while controller.is_too_old:
            with suppress(ControllerUnavailable):
                await _try_raise(host, controller)
            await asyncio.sleep(_PAUSE_S)
    except PeerTooOld as error:
        failed(error)


async def _try_raise(host: Host, controller: ControllerAccess) -> None:
    """Raises PeerTooOld or ControllerUnavailable."""
    await controller.catch_up()
    if not controller.is_too_old:
        return
    version = features.SERVED_VERSION_MIN
    old = [row for row in controller.catalog.members() if row.machine_version_max < version]
    are_absent = await asyncio.gather(*(_is_absent(host, controller, row) for row in old))
    for row, is_absent in zip(old, are_absent, strict=True):
        if is_absent and controller.catalog.member(row.node_id) == row:
            logger.warning("%s is down, and can no longer return with its old release", row.label)
            upgraded = replace(_announcement_of(row), machine_version_max=version)
            registration = c.RegisterMember(member=upgraded)
            await controller.propose(registration, timeout_ms=_PROPOSAL_TIMEOUT_MS)
    if all(row.machine_version_max >= version for row in controller.catalog.members()):
        command = c.SetCatalogMachineVersion(version=version)
        await controller.propose(command, timeout_ms=_PROPOSAL_TIMEOUT_MS)


async def _is_absent(host: Host, controller: ControllerAccess, member: Member) -> bool:
    """Returns False for a member that runs, and so registers by itself. Raises PeerTooOld."""
    request = pb.GreetRequest(cluster_id=controller.catalog.cluster_id)
    greeting = await host.calls.try_ask(member.node_id, GREET, request, _GREET_TIMEOUT_S)
    if greeting is None or greeting.member.incarnation != member.incarnation:
        return not host.node_alive(member.node_id)
    refuse_old_node(announced(greeting.member))
    return False


def _announcement_of(member: Member) -> c.Announcement:
    return c.Announcement(**{f.name: getattr(member, f.name) for f in fields(c.Announcement)})
