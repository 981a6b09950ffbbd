"""Decides who may use a consumer group, from the rights on its subscriptions.

A caller needs rights on the topics that the members currently read, but not on all that the group
has read in the past. Offsets are also checked one topic at a time. An ACL entry on the group itself
admits its principal, whichever topics the group has. A deny entry on it excludes even its owner.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from node.api.auth.permissions import Action, Permission
from node.api.context import RequestContext
from node.delivery.kafka_groups.epoch_member import EpochMember
from node.delivery.kafka_groups.hosted import HostedGroup
from node.delivery.kafka_groups.model import MemberClaim


def topic_rights(action: Action, group: HostedGroup, topics: Iterable[str]) -> Iterator[Permission]:
    return (Permission(action, topic, group.key) for topic in topics)


def is_granted(action: Action, group: HostedGroup, context: RequestContext) -> bool:
    """Returns whether the caller is unrestricted, or has an ACL entry on the group itself. An
    administrator of the cluster may be a member of any group, but not read its denied topics."""
    authorizer = context.authorizer
    if authorizer is None or authorizer.allows_group(context.principal, action, group.key):
        return True
    is_administrator = action is Action.CONSUME and context.has(Permission(Action.ADMIN))
    return is_administrator and not context.is_denied_group(action, group.key)


def is_denied_by_topic(group: HostedGroup, named: Iterable[str], context: RequestContext) -> bool:
    """Returns whether a deny entry on one of these topics or of the group's explains a refusal."""
    if context.is_denied_group(Action.CONSUME, group.key):
        return False
    rights = topic_rights(Action.CONSUME, group, (*named, *group.guarded_topics()))
    return any(map(context.is_denied, rights))


def member_principal(context: RequestContext) -> str:
    """Returns the caller's identity as a member of a consumer group or share group stores it."""
    return " ".join((context.principal.name, *context.principal.groups))


def may_stay(group: HostedGroup, member_id: str, context: RequestContext) -> bool:
    """Returns whether the caller's own member has lost the right to all its topics, but not to the
    group. Such a member gives up its partitions, and gets them back when the right is restored."""
    member = group.machine.members.get(member_id)
    if not isinstance(member, EpochMember) or member.profile.principal != member_principal(context):
        return False
    if context.is_denied_group(Action.CONSUME, group.key):
        return False
    return not any(context.has(Permission(Action.CONSUME, name)) for name in member.topics)


def may_use(
    action: Action, group: HostedGroup, context: RequestContext, claims: Sequence[MemberClaim] = ()
) -> bool:
    """Returns whether the caller may perform the action on the group. `claims` are the members
    that the request names, if any."""
    if is_granted(action, group, context):
        return True
    if context.is_denied_group(action, group.key):
        return False
    is_owner = group.owner == context.principal.name
    if active := group.machine.active_topics():
        # A member that has lost one topic must be able to continue, and to drop that topic.
        is_member = bool(claims) and all(one.member_id in group.machine.members for one in claims)
        allowed = map(context.has, topic_rights(action, group, active))
        return any(allowed) if is_owner or is_member else all(allowed)
    if is_owner:
        return True
    if topics := group.guarded_topics():
        return any(map(context.has, topic_rights(action, group, topics)))
    # A group without topics belongs to its creator, but any consumer may take an empty one.
    is_taken = group.machine.members or (group.exists and action is not Action.CONSUME)
    return not is_taken or context.has(Permission(action))


def consumable(
    group: HostedGroup, topics: Iterable[str], context: RequestContext
) -> tuple[str, ...]:
    return tuple(
        name for name in topics if context.has(Permission(Action.CONSUME, name, group.key))
    )


def may_join(
    group: HostedGroup, member_id: str, topics: Sequence[str], context: RequestContext
) -> bool:
    if context.is_denied_group(Action.CONSUME, group.key):
        return False
    may_consume = consumable(group, topics, context) if topics else _may_consume_anything(context)
    if not may_consume:
        return is_granted(Action.CONSUME, group, context)
    # The group's creator may join with new topics while members still hold revoked topics.
    is_owner = group.owner == context.principal.name
    return is_owner or may_use(Action.CONSUME, group, context, [MemberClaim(member_id)])


def may_delete(group: HostedGroup, context: RequestContext) -> bool:
    """The deletion of a group deletes its subscription in every topic."""
    rights = topic_rights(Action.ADMIN, group, group.guarded_topics())
    return is_granted(Action.DELETE, group, context) or (
        may_use(Action.ADMIN, group, context) and all(map(context.has, rights))
    )


def _may_consume_anything(context: RequestContext) -> bool:
    return context.authorizer is None or any(
        rule.action in (Action.CONSUME, Action.ADMIN) and rule.is_on_topics and not rule.is_deny
        for rule in context.authorizer.rules_of(context.principal)
    )
