"""Checks transactions for aborted reads and duplicates. `accounting.py` finds torn and lost ones.

Each check yields the text of each violation.
"""

from tests.simulation.whole.delivery_rules import has_one_copy, may_be_redriven
from tests.simulation.whole.ledger import NEVER


def violations(ledger):
    """Yields pairs of a rule and a text."""
    checks = {
        "aborted read": _aborted_reads,
        "read before the commit": _early_reads,
        "record processed twice": _processed_twice,
    }
    return ((rule, text) for rule, check in checks.items() for text in check(ledger))


def _aborted_reads(ledger):
    for one in ledger.all_handlings():
        transaction = one.message.transaction
        if transaction is not None and not ledger.may_have_committed(transaction):
            yield f"{one} belongs to {transaction}"


def _early_reads(ledger):
    for one in ledger.all_handlings():
        transaction = one.message.transaction
        if transaction is not None and one.received_at < transaction.commit_sent_at < NEVER:
            yield f"{one} belongs to {transaction}"


def _processed_twice(ledger):
    """No record is delivered again after a transaction that acknowledged it has shown its output.

    This covers commits whose reply was lost, and those that a backup captured."""
    for transaction in ledger.transactions:
        shown_at = ledger.shown_at(transaction)
        if shown_at == NEVER:
            continue
        for ack in transaction.inputs:
            message, queue = ack.message, ack.queue
            if not has_one_copy(ledger, message, queue) or may_be_redriven(ledger, ack):
                continue
            for other in ledger.of(message, queue):
                is_later = ledger.origin is not None or other.granted_after > shown_at
                rival = other.transaction
                has_won = rival not in (None, transaction) and ledger.shown_at(rival) < NEVER
                if other is not ack and (is_later or has_won):
                    yield f"{other} although {transaction} acknowledged {ack}"
