"""Compares the account that the broker keeps of a queue with what its clients have seen."""

from collections import Counter
from dataclasses import dataclass, field

from quorumq.v1.queues_pb2 import RemovalCause
from tests.simulation.whole.ledger import NEVER


@dataclass
class Expectation:
    """Has the least and the most for terms of an account, which differ where an outcome is unknown.

    `causes` has the most messages that may have left for each cause that was asked for. `discards`
    is the most rejections that have asked to discard their message, or NEVER before an upgrade.
    """

    terms: dict = field(default_factory=dict)
    causes: dict = field(default_factory=dict)
    discards: float = NEVER


def by_cause(*counts):
    """Sums RemovalCounts by names such as "length_limit"."""
    found = Counter()
    for one in counts:
        found[RemovalCause.Name(one.cause).removeprefix("REMOVAL_CAUSE_").lower()] += one.messages
    return found


def imbalance(name, account):
    """Yields a rule and a text if the account contradicts itself."""
    present = account.waiting + account.in_flight
    gone = account.acknowledged + by_cause(*account.removals, *account.dead_letters).total()
    if account.unaccounted or account.received != present + gone:
        yield "account does not balance", f"{name}: {_shown(account)}"


def violations(name, account, expected, facts):
    """Yields pairs of a rule and a text."""
    yield from imbalance(name, account)
    for term, (least, most) in expected.terms.items():
        least = 0 if account.began_late and term != "waiting" else least
        facts[f"accounts: {term} compared {'exactly' if least == most else 'with bounds'}"] += 1
        if not least <= getattr(account, term) <= most:
            yield f"account differs in {term}", f"{name}, not {least} to {most}: {_shown(account)}"
    removed = by_cause(*account.removals)
    has_dropped = removed["delivery_limit"] and expected.discards < NEVER
    if has_dropped or removed["rejection"] > expected.discards:
        text = f"{name} may discard {expected.discards} failed messages: {_shown(account)}"
        yield "removal that nobody chose", text
    allowed = expected.causes | {"unspecified": NEVER if account.began_late else 0}
    for cause, count in by_cause(*account.removals, *account.dead_letters).items():
        facts[f"accounts: left by {cause}"] += count
        if count > allowed.get(cause, 0):
            text = f"{name} counts {count} by {cause}, but may have only {expected.causes}"
            yield "removal that nobody asked for", text


def _shown(account):
    return " ".join(str(account).split())
