"""Finds the warnings about mirrors for `quorumq cluster health`."""

from __future__ import annotations

from node.cli.framework.quantities import shown_duration
from node.cli.mirrors.display import shown_note
from quorumq import Client, QuorumqError
from quorumq.errors import FeatureNotEnabled
from quorumq.v1 import mirrors_pb2 as pb

_LAG_MS_MAX = 60_000  # as in deploy/alerts.yml
_TIMEOUT_MS = 5_000


async def mirror_warnings(client: Client) -> list[str]:
    """These are no problems, because a script that restarts nodes must not wait for a source."""
    client.mirrors.timeout_ms = _TIMEOUT_MS
    try:
        mirrors = await client.mirrors.list_mirrors()
    except FeatureNotEnabled:  # The node has an earlier release.
        return []
    except QuorumqError as error:
        return [f"the state of mirrors is unknown: {error.message}"]
    return [
        f"mirror {mirror.name} {trouble}. See `quorumq mirror status {mirror.name}`"
        for mirror in mirrors
        if (trouble := _trouble(mirror))
    ]


def _trouble(mirror: pb.Mirror) -> str:
    if mirror.state == pb.MIRROR_STATE_PAUSED:
        return "is paused"
    if mirror.state == pb.MIRROR_STATE_HANDED_OVER and any(n.subject for n in mirror.notices):
        # Without such a notice, none of its topics is left.
        return "has handed over to another cluster, so its topics are read-only here"
    if mirror.problems:
        return f"has stopped: {shown_note(mirror.problems[0])}"
    return f"is {shown_duration(mirror.lag_ms)} behind" if mirror.lag_ms > _LAG_MS_MAX else ""
