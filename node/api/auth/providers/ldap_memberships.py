"""Describes the groups that an account belongs to although they do not list its DN.

A `posixGroup` lists the `uid` of its members (RFC 2307). A *primary group* does not list them at
all: the account's entry has its `gidNumber`, or in Active Directory its `primaryGroupID`.
"""

from __future__ import annotations

from collections import defaultdict

from sansldap import FilterAnd, FilterEquality, FilterOr, LDAPFilter, SearchResultEntry

from node.api.auth.providers.provider import ProviderFailed

MEMBERSHIP_ATTRIBUTES = ("uid", "gidNumber", "objectSid", "primaryGroupID")

_RELATIVE_ID_BYTES = 4


def group_conditions(account: SearchResultEntry) -> list[LDAPFilter]:
    """Returns filters for such groups of an entry that was read with MEMBERSHIP_ATTRIBUTES. Raises
    ProviderFailed."""
    values = defaultdict[str, list[bytes]](list)
    for attribute in account.attributes:
        values[attribute.name.lower()] += attribute.values
    conditions: list[LDAPFilter] = [
        FilterEquality("objectSid", _group_sid(sid, group_id))
        for sid in values["objectsid"]
        for group_id in values["primarygroupid"]
    ]
    posix: list[LDAPFilter] = [FilterEquality("memberUid", uid) for uid in values["uid"]]
    posix += [FilterEquality("gidNumber", number) for number in values["gidnumber"]]
    if posix:
        # Accounts have a `gidNumber` too, and may be below the same base.
        is_group = FilterEquality("objectClass", b"posixGroup")
        conditions.append(FilterAnd([is_group, FilterOr(posix)]))
    return conditions


def _group_sid(account_sid: bytes, group_id: bytes) -> bytes:
    """The SIDs of one domain differ only in their last number (MS-DTYP 2.4.2.2)."""
    try:
        relative_id = int(group_id).to_bytes(_RELATIVE_ID_BYTES, "little")
    except ValueError, OverflowError:
        raise ProviderFailed("the account's primaryGroupID is malformed") from None
    return account_sid[:-_RELATIVE_ID_BYTES] + relative_id
