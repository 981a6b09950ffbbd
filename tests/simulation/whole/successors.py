"""Audits a cluster that continues an earlier state of another one, by a restore or a promotion."""

from tests.simulation.whole import audit
from tests.simulation.whole.features.redrives import redrive_all


async def drain(origin, successor, random):
    """Runs the checks that the features have left with the origin, and returns the FinalState."""
    # Dead letters must still know their origin.
    for queue in origin.layout.queues:
        if queue.role == "dead" and random.random() < 0.3:
            await redrive_all(successor, random, queue)
    state = await audit.drain(successor)
    for check in origin.after_restore:
        await check(successor)
    return state


def judge(origin, successor, state, event):
    """Needs a drained origin, whose later deliveries show which records were ready at the event."""
    audit.judge(successor, state)
    when = f"taken from {successor.ledger.complete_until:.3f} to {successor.ledger.known_until:.3f}"
    origin.facts.update({f"after {event}: {name}": n for name, n in successor.facts.items()})
    origin.violations += [
        (f"after {event}: {rule}", f"{text}; {when}") for rule, text in successor.violations
    ]
