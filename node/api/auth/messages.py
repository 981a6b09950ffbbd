"""Validates the messages of security.proto and converts them to and from catalog rows."""

from __future__ import annotations

import hashlib
import re
import secrets
from collections.abc import Mapping, Sequence

from node.api.auth import scram
from node.api.auth.channel_rules import resource_fault
from node.api.auth.permissions import ALL_TOPICS, ANONYMOUS, ROOT_NAME, Action
from node.base.rpc.errors import RequestRefused, bad_request, check_within
from node.base.rpc.field_masks import refuse_unknown_fields
from node.store.metadata.security import model
from node.store.metadata.security.commands import ChangeQuota, SetVerifiers
from node.store.metadata.topics.model import NUMBER_MAX, is_short_name, is_topic_name
from node.store.metadata.topics.names import NAME_BYTES_MAX
from quorumq.v1 import security_pb2 as pb

PASSWORD_BYTES_MIN = 8
PASSWORD_BYTES_MAX = 1_024

ENTRIES_MAX = 100
_SUBSCRIPTION_ACTIONS = (Action.CONSUME, Action.DESCRIBE, Action.ADMIN)
_GROUP_ACTIONS = (*_SUBSCRIPTION_ACTIONS, Action.DELETE, *model.CONFIG_ACTIONS)
_CLUSTER_ACTIONS = (Action.IDEMPOTENT_WRITE, Action.CLUSTER_ACTION)
_RECORD_ACTIONS = (Action.PRODUCE, Action.CONSUME, Action.DELETE)
_EXTERNAL_KINDS = ("oidc", "ldap", "http")
_USER_NAME = re.compile(r"[A-Za-z0-9._@-]{1,200}")
_PREFIX = re.compile(r"[A-Za-z0-9._-]{1,200}/(?:[A-Za-z0-9._-]{1,200}\*?)?\*")

ITERATIONS_MIN = 4_096
SALT_BYTES_MAX = 256


def check_user_name(name: str) -> None:
    if name in (ROOT_NAME, ANONYMOUS.name):
        raise RequestRefused("BAD_NAME", f"the user name {name} is reserved")
    if not _USER_NAME.fullmatch(name):
        text = f"{name[:200]!r} is not a user name: 1 to 200 characters of A-Za-z0-9._@-"
        raise RequestRefused("BAD_NAME", text)


def _check_principal(field: str, name: str, kinds: Sequence[str]) -> None:
    kind, colon, rest = name.partition(":")
    if not colon:
        check_user_name(name)
    elif kind not in kinds or not 1 <= len(rest) <= 255 or not rest.isprintable():
        forms = " or ".join(f"{kind}:<name>" for kind in kinds)
        raise bad_request(field, f"{name[:200]!r} is neither a user name nor {forms}")


def user_info(user: model.StoredUser) -> pb.UserInfo:
    return pb.UserInfo(
        name=user.name,
        has_password=bool(user.password_id),
        has_imported_hash=bool(user.imported_hash),
        disabled=user.is_disabled,
        created_at_ms=user.created_at_ms,
    )


def token_info(token: model.StoredToken) -> pb.TokenInfo:
    return pb.TokenInfo(
        token_id=token.token_id,
        user=token.user,
        description=token.description,
        created_at_ms=token.created_at_ms,
        expires_at_ms=token.expires_at_ms or None,
        access_key=bool(token.signing_secret),
    )


def acl_rules(entries: Sequence[pb.AclEntry]) -> tuple[model.AclRule, ...]:
    """Returns the distinct rules of a request. Raises RequestRefused."""
    if not 1 <= len(entries) <= ENTRIES_MAX:
        raise bad_request("entries", f"{len(entries)} given, 1 to {ENTRIES_MAX} are allowed")
    rules = (_acl_rule(entry, f"entries[{index}]") for index, entry in enumerate(entries))
    return tuple(dict.fromkeys(rules))


def _acl_rule(entry: pb.AclEntry, field: str) -> model.AclRule:
    # A field of a later version may narrow the entry, so ignoring it would grant too much.
    refuse_unknown_fields(entry, field)
    if entry.principal != model.DEFAULT_PRINCIPAL:
        _check_principal(f"{field}.principal", entry.principal, (*_EXTERNAL_KINDS, "group"))
    if int(entry.action) not in tuple(Action):
        raise bad_request(f"{field}.action", "must be an action, such as produce or consume")
    is_on_groups = entry.topic.startswith(model.CONSUMER_GROUP_PREFIX)
    is_on_ids = entry.topic.startswith(model.TRANSACTIONAL_ID_PREFIX)
    is_on_channels = entry.topic.startswith(model.CHANNEL_PREFIXES)
    is_complete = entry.cluster or is_on_groups or is_on_ids or is_on_channels
    topic = entry.topic if is_complete or "/" in entry.topic else f"default/{entry.topic}"
    _check_action(entry, field, is_on_groups=is_on_groups)
    if entry.cluster:
        if topic or entry.subscription:
            raise bad_request(f"{field}.cluster", "excludes topic and subscription")
    elif not entry.topic:
        raise bad_request(f"{field}.topic", "is required unless cluster is set")
    elif is_on_groups:
        if not 1 <= len(topic.removeprefix(model.CONSUMER_GROUP_PREFIX).encode()) <= NAME_BYTES_MAX:
            raise bad_request(f"{field}.topic", f"a group name has 1 to {NAME_BYTES_MAX} bytes")
    elif is_on_ids:
        _check_transactional_id(entry, field)
    elif is_on_channels:
        _check_channel(entry, field)
    elif not (topic == ALL_TOPICS or is_topic_name(topic) or _PREFIX.fullmatch(topic)):
        raise bad_request(
            f"{field}.topic",
            f"{entry.topic[:200]!r} is not [namespace/]topic, [namespace/]prefix* or {ALL_TOPICS}",
        )
    if entry.deny and model.is_given_prefix(topic):
        raise bad_request(f"{field}.topic", "a deny entry takes prefix*, which covers prefix** too")
    if entry.subscription and not is_short_name(entry.subscription):
        raise bad_request(f"{field}.subscription", "is not a subscription name")
    return model.AclRule(
        principal=entry.principal,
        action=Action(entry.action),
        topic=topic,
        subscription=entry.subscription,
        is_deny=entry.deny,
    )


def _check_transactional_id(entry: pb.AclEntry, field: str) -> None:
    transactional_id = entry.topic.removeprefix(model.TRANSACTIONAL_ID_PREFIX)
    if not 1 <= len(transactional_id.encode()) <= NAME_BYTES_MAX:
        raise bad_request(f"{field}.topic", f"a transactional id has 1 to {NAME_BYTES_MAX} bytes")
    if entry.subscription:
        raise bad_request(f"{field}.subscription", "cannot be combined with a transactional id")
    if Action(entry.action) not in (Action.PRODUCE, Action.DESCRIBE, Action.ADMIN):
        text = "must be produce, describe or admin for transactional ids"
        raise bad_request(f"{field}.action", text)


def _check_channel(entry: pb.AclEntry, field: str) -> None:
    if fault := resource_fault(entry.topic):
        raise bad_request(f"{field}.topic", fault)
    if entry.subscription:
        raise bad_request(f"{field}.subscription", "does not apply to MQTT topics and channels")
    if Action(entry.action) > Action.ADMIN:
        text = "must be produce, consume, describe or admin for MQTT topics and channels"
        raise bad_request(f"{field}.action", text)


def _check_action(entry: pb.AclEntry, field: str, *, is_on_groups: bool) -> None:
    action = Action(entry.action)
    name = action.name.lower()
    if entry.subscription and (is_on_groups or action not in _SUBSCRIPTION_ACTIONS):
        other = "a consumer group" if is_on_groups else name
        raise bad_request(f"{field}.subscription", f"cannot be combined with {other}")
    if is_on_groups and action not in _GROUP_ACTIONS:
        raise bad_request(f"{field}.action", f"{name} does not apply to consumer groups")
    inapplicable = (Action.READ,) if entry.cluster else _CLUSTER_ACTIONS
    if action in inapplicable:
        resource = "the cluster" if entry.cluster else "topics"
        raise bad_request(f"{field}.action", f"{name} does not apply to {resource}")
    if entry.deny and entry.cluster and action in _RECORD_ACTIONS:
        text = f"a deny entry on the cluster does not cover topics; deny {name} on {ALL_TOPICS}"
        raise bad_request(f"{field}.action", text)


def acl_entry(rule: model.AclRule) -> pb.AclEntry:
    return pb.AclEntry(
        principal=rule.principal,
        action=f"ACL_ACTION_{rule.action.name}",
        topic=rule.topic,
        subscription=rule.subscription,
        cluster=not rule.topic,
        deny=rule.is_deny,
    )


def acl_entries(rules: Sequence[model.AclRule], *, deny: bool) -> list[pb.AclEntry]:
    """Returns the entries that deny, or the others."""
    return [acl_entry(rule) for rule in rules if rule.is_deny == deny]


def quota_change(quota: pb.Quota) -> ChangeQuota:
    """Returns the command that sets the limits present in `quota`. Raises RequestRefused."""
    refuse_unknown_fields(quota, "quota")
    if bool(quota.principal) == bool(quota.namespace):
        raise bad_request("quota", "must name either a principal or a namespace")
    if quota.namespace and not is_short_name(quota.namespace):
        raise RequestRefused("BAD_NAME", f"{quota.namespace[:200]!r} is not a namespace")
    if quota.principal not in ("", model.DEFAULT_PRINCIPAL):
        _check_principal("quota.principal", quota.principal, _EXTERNAL_KINDS)
    allowed = model.NAMESPACE_LIMITS if quota.namespace else model.PRINCIPAL_LIMITS
    limits = {f.name: value for f, value in quota.ListFields() if isinstance(value, int)}
    for name, value in limits.items():
        if name not in allowed:
            kind = "namespace" if quota.namespace else "principal"
            raise bad_request(f"quota.{name}", f"is not a limit of a {kind}")
        check_within(f"quota.{name}", value, 0, NUMBER_MAX)
    stored = model.StoredQuota(principal=quota.principal, namespace=quota.namespace, **limits)
    return ChangeQuota(quota=stored, limits=tuple(limits))


def quota_message(quota: model.StoredQuota) -> pb.Quota:
    limits = {
        name: getattr(quota, name) or None
        for name in (*model.PRINCIPAL_LIMITS, *model.NAMESPACE_LIMITS)
    }
    return pb.Quota(principal=quota.principal, namespace=quota.namespace, **limits)


def scram_iterations(user: model.StoredUser | None) -> dict[str, int]:
    """Returns the iterations of each mechanism for which the user has a verifier."""
    stored = {scram.SHA_256: user.scram_sha256, scram.SHA_512: user.scram_sha512} if user else {}
    return {mechanism: scram.iterations_of(one) for mechanism, one in stored.items() if one}


def verifier_change(
    name: str, user: model.StoredUser | None, credentials: Mapping[str, scram.SaltedPassword | None]
) -> SetVerifiers:
    """Returns the command for credentials by mechanism, where None deletes one. Raises
    RequestRefused."""
    check_user_name(name)
    verifiers = {}
    for mechanism, password in credentials.items():
        if password is not None:
            _check_salted(password, mechanism)
            verifiers[mechanism] = scram.verifier_of(password, mechanism)
        elif mechanism not in scram_iterations(user) and not _has_lost_both(user):
            raise RequestRefused("USER_NOT_FOUND", f"{name} has no {mechanism} credential")
    return SetVerifiers(
        name=name,
        sets_sha256=scram.SHA_256 in credentials,
        scram_sha256=verifiers.get(scram.SHA_256, ""),
        sets_sha512=scram.SHA_512 in credentials,
        scram_sha512=verifiers.get(scram.SHA_512, ""),
        request_id=secrets.token_hex(8),
    )


def _has_lost_both(user: model.StoredUser | None) -> bool:
    """Returns whether the user's last change has ended the verifiers of both mechanisms. A program
    that has replaced one of them may then go on to delete the other."""
    latest = user.former_verifiers[:2] if user else ()
    return [verifier.partition("$")[0] for verifier in latest] == [scram.SHA_256, scram.SHA_512]


def _check_salted(password: scram.SaltedPassword, mechanism: str) -> None:
    check_within("iterations", password.iterations, ITERATIONS_MIN, scram.ITERATIONS)
    if not 1 <= len(password.salt) <= SALT_BYTES_MAX:
        raise bad_request("salt", f"must have 1 to {SALT_BYTES_MAX} bytes")
    size = hashlib.new(scram.DIGESTS[mechanism]).digest_size
    if len(password.value) != size:
        raise bad_request("salted_password", f"must have {size} bytes")
