"""Adds up what a change would remove, and the warnings about it, for the operator to read."""

from __future__ import annotations

from collections.abc import Container, Iterable

from node.base.consent import offer_consent, shown_resource
from node.base.impact_text import ALREADY_ACCEPTED, add_up
from node.messaging.policies.advice import untiered_warning
from node.v1.policies_pb2 import PartitionImpact
from quorumq.v1 import policies_pb2 as pb

_UNEXAMINED = "the estimate leaves out {} shared queues and topics, because there are too many"
_ENDANGERED = "a queue that receives these dead letters has limits, and may not keep them"
_WARNINGS_MAX = 10


class ImpactReport:
    """Collects the results of one estimate.

    Resources are keyed by the id of their subscription or topic, or else by their name.
    """

    def __init__(self) -> None:
        self.impact = pb.PolicyImpact()
        self.resources: dict[str, pb.ResourceImpact] = {}
        self.endangered: set[str] = set()  # the resources whose dead letters go to a limited queue
        self.discarded: set[str] = set()  # those of them whose letters it removes within an hour
        self.routes: dict[str, int] = {}  # as in PreviewCallsResponse
        self.untiered: list[str] = []  # the topics that a policy for local retention skips
        self._warnings: dict[str, None] = {}
        self._warnings_if_losing: list[tuple[str, str]] = []
        self._skipped: dict[str, None] = {}

    def warn(self, text: str) -> None:
        if text:
            self._warnings[text] = None

    def warn_if_losing(self, key: str, text: str) -> None:
        """Adds a warning that is shown only if the resource turns out to lose something."""
        self._warnings_if_losing.append((key, text))

    def warn_of_skipped(self, warnings: Iterable[str]) -> None:
        """Adds warnings about settings that do not apply. All of these are shown, however many."""
        self._skipped.update(dict.fromkeys(warnings))

    def leave_out(self, count: int, *, may_lose: bool) -> None:
        """Notes that this many resources were not examined."""
        self.impact.unexamined_resources += count
        self.impact.incomplete_resources += count if may_lose else 0
        self._warnings = {_UNEXAMINED.format(count): None, **self._warnings}

    def add_answer(self, key: str, answer: PartitionImpact) -> None:
        """Adds what one partition of a resource would lose."""
        resource = self.resources[key]
        resource.expires &= answer.expires  # A queue expires only if all partitions agree.
        resource.is_incomplete |= answer.is_incomplete
        resource.is_upper_bound |= answer.is_upper_bound
        resource.settings[:] = sorted({*resource.settings, *answer.settings})
        # It is unknown which messages are held, so those that would be kept are taken first.
        held_letters = min(answer.held_messages, answer.dead_lettered_messages)
        held = min(answer.held_messages - held_letters, answer.deleted_messages)
        resource.held_messages += held
        resource.deleted_messages += answer.deleted_messages - held
        resource.deleted_bytes += max(0, answer.deleted_bytes - held * answer.message_bytes)
        resource.dead_lettered_messages += answer.dead_lettered_messages - held_letters
        resource.stranded_messages += answer.stranded_messages
        if answer.keeps_accepted:
            self.warn_of_skipped([ALREADY_ACCEPTED])

    def affected(self) -> dict[str, pb.ResourceImpact]:
        """Returns the resources that may lose something."""
        affected = {}
        for key, resource in self.resources.items():
            may_lose = resource.expires or resource.deleted_messages
            if not may_lose and "idle_expiry_ms" in resource.settings:
                resource.settings.remove("idle_expiry_ms")
            if resource.settings or resource.is_incomplete:
                affected[key] = resource
        return affected

    def concluded(self, planned: Container[str] = ()) -> pb.PolicyImpact:
        """Returns the totals and the warnings. Call it once, after the last answer.

        The consent cannot name the `planned` resources, which get other ids when they are created.
        """
        impact = self.impact
        affected = self.affected()
        add_up(impact, list(affected.values()))
        for key, text in self._warnings_if_losing:
            if key in affected:
                self.warn(text)
        if any(affected[key].dead_lettered_messages for key in affected.keys() & self.endangered):
            impact.may_delete_data = True
            self._warnings = self._warnings or {_ENDANGERED: None}
        impact.warnings.extend(list(self._warnings)[:_WARNINGS_MAX])
        impact.warnings.extend(self._skipped)
        if self.untiered:
            impact.warnings.append(untiered_warning(self.untiered))
        shown = {
            key: shown_resource(resource, is_endangered=key in self.endangered)
            for key, resource in affected.items()
        }
        losing = {key: one for key, one in shown.items() if one.ByteSize()}
        offer_consent(impact, losing, unnamed=planned)
        return impact
