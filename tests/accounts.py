"""Turns a MessageAccount into a form that tests can compare."""

from quorumq import RemovalCause

_TERMS = ("received", "acknowledged", "waiting", "in_flight", "replayed", "filtered", "unaccounted")


def terms(account):
    """Returns the terms that are not 0. The causes of dead letters begin with `dead_`."""
    found = {name: getattr(account, name) for name in _TERMS if getattr(account, name)}
    for prefix, counts in (("", account.removals), ("dead_", account.dead_letters)):
        found |= {prefix + RemovalCause(one.cause).name.lower(): one.messages for one in counts}
    return found
