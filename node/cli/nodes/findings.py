"""Fetches the problems that the nodes have found, and words them for `quorumq cluster health`."""

from __future__ import annotations

import json
from collections.abc import Iterable

from node.api.admin.problems.model import NOTICE, WARNING, problem
from node.cli.framework.output import shown_name
from quorumq import Client, QuorumqError
from quorumq.v1 import admin_pb2 as pb

_PER_KIND_MAX = 10
_MIRRORS_TIMEOUT_MS = 5_000


async def of_resources(client: Client) -> list[pb.Problem]:
    """Returns the problems of mirrors, topics and subscriptions, or why they are unknown."""
    found = []
    for subject, fetch in (("mirrors", _of_mirrors), ("topics and queues", _of_topics)):
        try:
            found += await fetch(client)
        except QuorumqError as error:
            summary = f"the state of {subject} is unknown: {error.message}"
            found.append(problem("unknown", WARNING, summary))
    return found


async def _of_mirrors(client: Client) -> list[pb.Problem]:
    client.mirrors.timeout_ms = _MIRRORS_TIMEOUT_MS
    mirrors = await client.mirrors.list_mirrors()
    return [mirror.verdict for mirror in mirrors if mirror.HasField("verdict")]


async def _of_topics(client: Client) -> list[pb.Problem]:
    statistics = await client.admin.get_statistics(max_items=_PER_KIND_MAX)
    found = list(statistics.problems)
    if count := statistics.omitted_problems:
        summary = f"problems of topics and queues that are not listed: {count:,}"
        found.append(problem("omitted", NOTICE, summary))
    return found


def lines(problems: Iterable[pb.Problem], severity: pb.ProblemSeverity) -> list[str]:
    return [
        _printable(shown_name(one.summary) + (f". {one.advice}" if one.advice else ""))
        for one in problems
        if one.severity == severity
    ]


def _printable(text: str) -> str:
    """Escapes control characters, since the texts quote what clients have sent."""
    return "".join(one if one.isprintable() else json.dumps(one)[1:-1] for one in text)
