"""Orders changes of ACL entries so that an interruption is safe.

After each step, a principal has either no more than its old rights or no more than its new ones.
A narrower entry is granted before the wider one is revoked, so consumers that keep their right are
not disconnected.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from node.api.names import given_start, is_given_prefix, splits_escape
from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.v1 import security_pb2 as pb


class AclStep(NamedTuple):
    entry: pb.AclEntry
    is_grant: bool

    @property
    def request(self) -> pb.GrantAccessRequest | pb.RevokeAccessRequest:
        kind = pb.GrantAccessRequest if self.is_grant else pb.RevokeAccessRequest
        return kind(entries=[self.entry])

    async def run(self, calls: ServiceCalls) -> None:
        request = self.request
        if isinstance(request, pb.GrantAccessRequest):
            await calls._call(methods.GRANT_ACCESS, request)
        else:
            await calls._call(methods.REVOKE_ACCESS, request)


def ordered_steps(current: Iterable[pb.AclEntry], wanted: Iterable[pb.AclEntry]) -> list[AclStep]:
    """Returns the steps in this order: new denials (0), grants of rights that are held already (1),
    revocations (2), grants of new rights (3), and removals of denials (4)."""
    old = {entry.SerializeToString(): entry for entry in current}
    new = {entry.SerializeToString(): entry for entry in wanted}
    held = defaultdict(list)
    for entry in old.values():
        if not entry.deny:
            held[entry.principal].append(entry)

    def rank(step: AclStep) -> int:
        entry = step.entry
        if entry.deny:
            return 0 if step.is_grant else 4
        if not step.is_grant:
            return 2
        return 1 if any(includes(one, entry) for one in held[entry.principal]) else 3

    steps = [AclStep(entry, is_grant=True) for key, entry in new.items() if key not in old]
    steps += [AclStep(entry, is_grant=False) for key, entry in old.items() if key not in new]
    return sorted(steps, key=rank)


def covers(pattern: str, other: str) -> bool:
    """Returns whether a grant on a name or a prefix such as `orders.*` matches all that a grant on
    `other` matches."""
    if not pattern.endswith("*"):
        return other == pattern
    start = _without_wildcard(other)
    names = [start]
    if other.endswith("*") and not is_given_prefix(other):
        names.append(f"{start}.3A.esc")  # It can also stand for escaped names, such as this one.
    return all(_has_prefix(name, pattern) for name in names)


def _without_wildcard(pattern: str) -> str:
    return pattern.removesuffix("**" if is_given_prefix(pattern) else "*")


def _has_prefix(name: str, pattern: str) -> bool:
    prefix = _without_wildcard(pattern)
    if given_start(name).startswith(prefix):
        return True
    is_stored_prefix = name.startswith(prefix) and not splits_escape(name, len(prefix))
    return is_stored_prefix and not is_given_prefix(pattern)


def includes(wide: pb.AclEntry, narrow: pb.AclEntry) -> bool:
    """Returns whether `wide` allows all that `narrow` does, and False if in doubt."""
    if wide.action not in (narrow.action, pb.ACL_ACTION_ADMIN):
        return False
    if wide.subscription not in ("", narrow.subscription):
        return False
    if narrow.cluster:
        return wide.cluster
    if wide.cluster or wide.topic == "*/*":
        return ":" not in narrow.topic  # A prefix such as `mqtt-topic:` marks another resource.
    if wide.topic.startswith("mqtt-topic:"):  # In a filter, `*` is an ordinary character.
        return wide.topic == narrow.topic
    return covers(wide.topic, narrow.topic)
