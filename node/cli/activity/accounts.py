"""Prints what has become of the messages of queues and subscriptions."""

from __future__ import annotations

from collections.abc import Mapping

from node.base.field_text import enum_name
from node.cli.framework.given_names import QUEUE_SUBSCRIPTION
from node.cli.framework.output import Output, shown, shown_name, shown_time
from quorumq.v1.queues_pb2 import MessageAccount, RemovalCause

# The columns of the balance, as (heading, field). The rare ones appear only if they are not zero.
_TERMS = (
    ("received", "received"),
    ("= acknowledged", "acknowledged"),
    ("+ backlog", "waiting"),
    ("+ leased", "in_flight"),
    ("+ dead-lettered", "dead_lettered"),
    ("+ removed", "removed"),
)
_RARE_TERMS = (
    ("+ waiting dead letters", "waiting_dead_letters"),
    ("UNACCOUNTED", "unaccounted"),
    ("(replayed)", "replayed"),
    ("(filtered out)", "filtered"),
)
_DISCARD_ADVICE = (
    "`quorumq dlq list TOPIC` shows waiting dead letters, and `quorumq dlq redrive TOPIC` retries"
    " them, where TOPIC is the queue's own topic."
    " `quorumq queue purge NAME --dead-letters` or `quorumq subscription purge TOPIC NAME"
    " --dead-letters` discards waiting dead letters"
)
_CAUSE_COLUMNS = tuple((name, name) for name in ("cause", "outcome", "messages", "last"))


def cause_name(cause: int) -> str:
    name = enum_name(RemovalCause.DESCRIPTOR, cause)
    return name if name == "TTL" else name.lower().replace("_", " ")


def show_accounts(output: Output, accounts: Mapping[str, MessageAccount]) -> None:
    """Prints the accounts of the named subscriptions, unless the output is JSON."""
    counted = {name: account for name, account in accounts.items() if account.since_ms}
    if output.form != "table" or not counted:
        return
    name_columns = (("subscription", "subscription"),) if len(accounts) > 1 else ()
    terms: list[tuple[str, str]] = list(_TERMS)
    for heading, field in _RARE_TERMS:
        if any(getattr(account, field) for account in counted.values()):
            terms.append((heading, field))
    balances = [
        {"subscription": name, "since": shown_time(account.since_ms)}
        | {key: getattr(account, key) for _, key in terms}
        | {"in_flight": account.in_flight - account.waiting_dead_letters}
        for name, account in counted.items()
    ]
    output.items(balances, (*name_columns, *terms, ("since", "since")))
    causes = [
        {
            "subscription": name,
            "cause": cause_name(count.cause),
            "outcome": outcome,
            "messages": count.messages,
            "last": shown_time(count.last_at_ms),
        }
        for name, account in counted.items()
        for outcome, counts in (
            ("removed", account.removals),
            ("dead-lettered", account.dead_letters),
        )
        for count in counts
    ]
    if causes:
        output.items(causes, (*name_columns, *_CAUSE_COLUMNS))
    for name, account in counted.items():
        if account.waiting_dead_letters:
            print(
                f"Dead letters waiting in {_shown_owner(name)}:"
                f" {account.waiting_dead_letters:,},"
                f" because {shown(account.dead_letter_wait_reason)}."
            )
    if any(account.waiting_dead_letters for account in counted.values()):
        print(f"{_DISCARD_ADVICE}.")
    if late := [name for name, account in counted.items() if account.began_late]:
        print(
            f"The counts of {', '.join(map(_shown_owner, late))} began at an upgrade or a salvage,"
            " and omit the messages that had left by then."
        )


def _shown_owner(name: str) -> str:
    return "the queue" if name == QUEUE_SUBSCRIPTION else shown_name(shown(name))
