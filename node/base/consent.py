"""Decides whether a caller has agreed to what its request would remove.

An operator is shown that a change deletes 3 messages, and confirms a minute later, when it would
delete 200. A flag cannot tell these apart. Each preview therefore has a `Consent`, which lists the
queues and topics by their ids, with the numbers shown and the offsets that were counted. The client
passes it on unread. The broker then counts again, and refuses the request if the loss has grown.

A purge or seek instead stops at the counted offsets, so that it succeeds on a busy queue.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Protocol

from google.protobuf.message import DecodeError

from node.base.impact_text import RESOURCES_MAX, described_loss
from node.base.rpc.errors import RequestRefused, bad_request
from node.v1.policies_pb2 import Consent, ShownResource
from quorumq.v1.policies_pb2 import PolicyImpact, ResourceImpact

ALLOW_DATA_LOSS = "allow_data_loss"
CONSENT = "consent"
# This encodes `messages: 0`. An empty value would mean that there is no consent to check.
_COVERS_NOTHING = b"\x10\x00"


class Change(Protocol):
    """A request whose name does not say that it removes messages."""

    allow_data_loss: bool
    consent: bytes


def shown_resource(impact: ResourceImpact, *, is_endangered: bool = False) -> ShownResource:
    """`is_endangered` says that the receivers of its dead letters may not keep them."""
    endangered = impact.dead_lettered_messages if is_endangered else 0
    return ShownResource(
        messages=impact.deleted_messages + impact.held_messages + endangered,
        is_incomplete=impact.is_incomplete or impact.is_partial,
        expires=impact.expires,
        strands_keys=impact.stranded_messages > 0,
    )


def offer_consent(
    impact: PolicyImpact,
    resources: Mapping[str, ShownResource],
    *,
    lists_all: bool = False,
    omits_resources: bool = False,
    unnamed: Container[str] = (),
) -> None:
    """Completes a preview. Unless `lists_all` is set, only the largest losses are named.

    `omits_resources` says that there may be others. The `unnamed` ones count only in the total.
    """
    named = (key for key in resources if key not in unnamed)
    ranked = sorted(named, key=lambda key: -resources[key].messages)
    listed = ranked if lists_all else ranked[:RESOURCES_MAX]
    consent = Consent(
        resources={key: resources[key] for key in listed},
        messages=sum(one.messages for one in resources.values()),
        omits_resources=omits_resources or len(listed) < len(resources),
        is_incomplete=impact.incomplete_resources > 0,
        expiring_queues=impact.expiring_queues,
    )
    consent.omits_resources |= consent.is_incomplete and impact.unexamined_resources > 0
    impact.consent = consent.SerializeToString(deterministic=True) or _COVERS_NOTHING
    consent.is_unlimited = True
    impact.unlimited_consent = consent.SerializeToString(deterministic=True)


def warn_of_time(impact: PolicyImpact, warning: str) -> None:
    """Adds to a completed preview that delays and TTLs may end early, which needs consent too."""
    impact.warnings.append(warning)
    impact.may_delete_data = True
    addition = Consent(doubts_time=True).SerializeToString()  # Concatenation merges messages.
    impact.consent += addition
    impact.unlimited_consent += addition


def require_consent(request: Change, impact: PolicyImpact, action: str = "this change") -> None:
    """Raises RequestRefused if the request would lose messages that its caller has not accepted."""
    if request.allow_data_loss or not impact.may_delete_data:
        return
    if not request.consent:
        refuse_data_loss(impact, action)
    require_covered(request.consent, impact, action)


def refuse_data_loss(impact: PolicyImpact, action: str, flag: str = ALLOW_DATA_LOSS) -> None:
    """Raises RequestRefused if the action needs that field of its request."""
    if impact.may_delete_data:
        raise flag_needed(f"{action} {described_loss(impact, is_conditional=True)}", flag)


def flag_needed(why: str, flag: str = ALLOW_DATA_LOSS) -> RequestRefused:
    text = f"is needed, because {why}"
    return RequestRefused("OPERATION_CONFLICT", f"{flag} {text}", violations=[(flag, text)])


def require_covered(consent: bytes, impact: PolicyImpact, action: str) -> None:
    """Raises RequestRefused if a new preview shows more than the one that gave this consent."""
    if is_covered(consent, impact):
        return
    if not impact.may_delete_data:
        raise replaced()
    raise _not_covered(f"{action} {described_loss(impact, is_conditional=True)} now")


def require_counted(consent: bytes, impact: PolicyImpact, action: str) -> None:
    """Works like `require_covered` for a purge, which spares what has arrived since its preview.
    The loss can still grow, if consumers have returned the messages that they held."""
    shown = parsed(consent).resources
    for key, now in parsed(impact.consent).resources.items():
        if (ends := counted_ends(consent, key)) is None:
            continue
        arrived = sum(max(0, end - ends.get(number, 0)) for number, end in now.end_offsets.items())
        now.messages = max(0, now.messages - arrived)
        now.is_incomplete &= not ends
        if not _covers_resource(shown[key], now):
            raise _not_covered(f"{action} {described_loss(impact, is_conditional=True)} now")


def is_covered(consent: bytes, impact: PolicyImpact) -> bool:
    return _covers(parsed(consent), parsed(impact.consent))


def replaced() -> RequestRefused:
    return _not_covered("the queue, subscription or topic is not the one that was shown")


def counted_ends(consent: bytes, resource_id: str) -> Mapping[int, int] | None:
    """Returns the offset in each partition at which a purge has to stop, or None if there is none.

    A partition that is absent was not counted, and loses nothing. Raises RequestRefused.
    """
    if not consent:
        return None
    shown = parsed(consent)
    if resource_id not in shown.resources:
        raise replaced()
    resource = shown.resources[resource_id]
    return None if shown.is_unlimited else resource.end_offsets


def parsed(consent: bytes) -> Consent:
    try:
        return Consent.FromString(consent)
    except DecodeError:
        raise bad_request(CONSENT, "is not from a preview") from None


def _not_covered(why: str) -> RequestRefused:
    text = f"nothing was changed, because the confirmation is out of date: {why}"
    return RequestRefused("OPERATION_CONFLICT", text, violations=[(CONSENT, why)])


def _covers(shown: Consent, now: Consent) -> bool:
    if not (shown.is_unlimited or shown.is_incomplete):
        has_grown = now.messages > shown.messages or now.expiring_queues > shown.expiring_queues
        if has_grown or now.is_incomplete:
            return False
    if now.omits_resources > shown.omits_resources or now.doubts_time > shown.doubts_time:
        return False
    for key, resource in now.resources.items():
        if key not in shown.resources:
            if not shown.omits_resources:
                return False
        elif not (shown.is_unlimited or _covers_resource(shown.resources[key], resource)):
            return False
    return True


def _covers_resource(shown: ShownResource, now: ShownResource) -> bool:
    if shown.is_incomplete:  # The preview has said that it may lose anything.
        return True
    has_new_risk = (
        now.is_incomplete or now.expires > shown.expires or now.strands_keys > shown.strands_keys
    )
    return now.messages <= shown.messages and not has_new_risk
