"""Finds the problem of a mirror.

None is critical, because a script that restarts nodes must not wait for a mirror's source.
"""

from __future__ import annotations

from collections.abc import Iterator

from node.api.admin.problems.model import WARNING, concerning, problem
from node.base.rpc.readable_names import readable
from node.base.units import shown_duration
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import mirrors_pb2

_LAG_MS_MAX = 60_000


def add_verdict(mirror: mirrors_pb2.Mirror) -> None:
    for found in concerning(pb.Problem(mirror=mirror.name), _problems(mirror)):
        mirror.verdict.CopyFrom(found)


def _problems(mirror: mirrors_pb2.Mirror) -> Iterator[pb.Problem]:
    name = f"mirror {mirror.name}"
    advice = f"See `quorumq mirror status {mirror.name}`"
    # After a handover, a mirror has a notice with a subject as long as any of its topics exist.
    has_topics = any(notice.subject for notice in mirror.notices)
    if mirror.state == mirrors_pb2.MIRROR_STATE_PAUSED:
        yield problem("mirror_paused", WARNING, f"{name} is paused", advice)
    elif mirror.state == mirrors_pb2.MIRROR_STATE_HANDED_OVER and has_topics:
        summary = f"{name} has handed over to another cluster, so its topics are read-only here"
        yield problem("mirror_handed_over", WARNING, summary, advice)
    elif mirror.problems:
        first = mirror.problems[0]
        cause = readable(": ".join(filter(None, (first.subject, first.message))))
        yield problem("mirror_stopped", WARNING, f"{name} has stopped: {cause}", advice)
    elif mirror.lag_ms > _LAG_MS_MAX:
        summary = f"{name} is {shown_duration(mirror.lag_ms)} behind"
        yield problem("mirror_behind", WARNING, summary, advice, value=mirror.lag_ms / 1000)
