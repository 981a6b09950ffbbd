"""Names workers in text for people.

Most code knows only members, and calls the one with the id 1000002 "node 1000002". The id does not
reveal whether that is a worker, because a node without workers may have such an id. Errors and log
lines are therefore translated on their way out, with the knowledge of this process's catalog.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from cluster.worker_address import WORKER_ID_STEP

# "No node 1000002" answers a user who gave a worker's id for a node's, and is true as it stands.
_MEMBER = re.compile(r"(?<!\bno )\b([Nn])ode ([1-9][0-9]{6,7})\b")

_machine_of: Callable[[int], int] | None = None


def resolve_with(machine_of: Callable[[int], int] | None) -> None:
    """Sets the function that returns the node of a member, for the whole process."""
    global _machine_of
    _machine_of = machine_of


def name_workers(text: str) -> str:
    """Replaces each "node 1000002" that means a worker with "worker 1 of node 2"."""
    machine_of = _machine_of
    if machine_of is None or "ode " not in text:
        return text

    def name(match: re.Match[str]) -> str:
        member_id = int(match[2])
        node_id = machine_of(member_id)
        if node_id == member_id:
            return match[0]
        word = "Worker" if match[1] == "N" else "worker"
        return f"{word} {member_id // WORKER_ID_STEP} of node {node_id}"

    return _MEMBER.sub(name, text)
