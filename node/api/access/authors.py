"""Applies a principal's current rights to background work that it once requested.

MQTT wills, schedules, redrives and the dead-letter topics of share groups store the requesting
principal as their *author*. They keep working when the author's credentials expire, but not when
its user is deleted or loses the rights.
"""

from __future__ import annotations

from node.api.access.admission import Admission
from node.api.access.rules import denied
from node.api.auth.permissions import PROVIDER_METHODS, AuthMethod, Principal
from node.api.context import RequestContext
from node.v1.authors_pb2 import Authorship
from node.v1.schedules_pb2 import ScheduleCreator


def author_of(principal: Principal) -> ScheduleCreator:
    name = "" if principal.method is AuthMethod.NONE else principal.name
    # In the stored form, OIDC stands for every author that is not a user.
    method = AuthMethod.OIDC if principal.method in PROVIDER_METHODS else principal.method
    return ScheduleCreator(name=name, method=method.value, groups=principal.groups)


def authorship_of(principal: Principal) -> bytes:
    """Returns the author's fields, to be appended to a stored protobuf message. They are valid only
    in this cluster, because backups and mirrors renumber the users."""
    if principal.is_unrestricted:
        return b""
    stored = Authorship(author=author_of(principal), user_number=principal.user_number)
    return stored.SerializeToString()


def author_context(
    admission: Admission, author: ScheduleCreator, user_number: int = 0
) -> RequestContext:
    """Returns a context with the author's current rights. An empty author is unrestricted.

    Raises RequestRefused if its user is disabled or was deleted.
    """
    method = AuthMethod(author.method or AuthMethod.NONE)
    principal = Principal(author.name, method, tuple(author.groups))
    if not admission.is_enabled or principal.is_unrestricted:
        return RequestContext()
    if method is not AuthMethod.OIDC:
        user = admission.catalog.users.get(author.name)
        if user is None or user.is_disabled or user_number not in (0, user.number):
            raise denied(f"its creator {author.name} is disabled or was deleted")
    return RequestContext(principal, authorizer=admission.authorizer, restricted_user=author.name)
