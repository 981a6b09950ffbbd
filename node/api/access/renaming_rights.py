"""Checks that renaming a topic (Redis's RENAME) gives nobody access that the old name withholds.

The checks are generators, so that the caller can pause between their steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from node.api.access.admission import Admission
from node.api.access.rules import denied, missing_right, require
from node.api.auth.permissions import Action, AuthMethod, Permission, Principal
from node.api.context import RequestContext
from node.base.work.steps import Steps
from node.delivery.dead_letters.targets import TargetFinder
from node.store.metadata.security.model import is_user_principal
from node.store.metadata.topics.model import Topic

# `create` is left out, because it concerns a name and not the records stored under it.
_ON_RECORDS = (Action.CONSUME, Action.PRODUCE, Action.DESCRIBE, Action.DELETE, Action.ALTER)


def check_renaming(
    admission: Admission, topic: Topic, new_name: str, context: RequestContext
) -> Steps[None]:
    """Raises RequestRefused if the rename would widen access. The deny entries of all principals
    are checked, because nobody would notice that one has lost its effect."""
    if context.authorizer is not None:
        yield from _check_subscriptions(admission, topic, new_name, context)
    for name in admission.catalog.denied_principals():
        yield from _check_denies(admission, name, topic.name, new_name)


def _check_subscriptions(
    admission: Admission, topic: Topic, new_name: str, context: RequestContext
) -> Steps[None]:
    """Requires equal `admin` rights on each subscription under both names. A rename moves the
    subscriptions too, which the caller could not achieve by copying the records."""
    targets = TargetFinder(admission.catalog)
    for row in admission.catalog.subscriptions_of(topic.number):
        yield
        old = Permission(Action.ADMIN, topic.name, row.name)
        new = Permission(Action.ADMIN, new_name, row.name)
        if context.has(old) != context.has(new):
            raise missing_right(context, new if context.has(old) else old)
        if targets.targets_of(row):  # It will forward what others send to the new name.
            require(context, [Permission(Action.CONSUME, new_name, row.name)])


def _check_denies(admission: Admission, name: str, old_name: str, new_name: str) -> Steps[None]:
    """Raises RequestRefused if the rename would lift a deny entry of the principal `name`."""
    authorizer = admission.authorizer
    principal = Principal(name, AuthMethod.TOKEN)
    rules = [row.rule for row in admission.catalog.acls_of(name)]
    yield
    subscriptions = {rule.subscription for rule in rules if rule.is_deny and rule.subscription}
    for old in _permissions(old_name, sorted(subscriptions)):
        yield
        new = replace(old, topic=new_name)
        is_lifted = authorizer.denies(principal, old) and not authorizer.denies(principal, new)
        # A principal that is not a user can have rights through entries that do not name it.
        if is_lifted and (not is_user_principal(name) or authorizer.allows(principal, new)):
            raise denied(f"a deny entry on {old_name} would not cover {new_name}")


def _permissions(topic: str, subscriptions: list[str]) -> Iterator[Permission]:
    for action in _ON_RECORDS:
        yield Permission(action, topic, via_subscription=True)
    for name in subscriptions:
        for action in (Action.CONSUME, Action.DESCRIBE, Action.ADMIN):
            yield Permission(action, topic, name)
