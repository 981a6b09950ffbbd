"""Binds consumer sessions to their principal by a prefix of the session id."""

from __future__ import annotations

import hashlib
import re
import secrets

from node.api.access.rules import denied
from node.api.context import RequestContext
from quorumq.v1 import messaging_pb2 as pb

_OWNER_PREFIX = re.compile(r"~[0-9a-f]{24}~")


def own_session(request: pb.OpenSession | pb.PullRequest, context: RequestContext) -> tuple[()]:
    """Acts as a rule that adds the caller's prefix to the session id, and denies any other.

    The prefix needs no replicated state, so it holds on every node and after a failover.
    """
    prefix = f"~{hashlib.sha256(context.principal.name.encode()).hexdigest()[:24]}~"
    if not request.session_id.startswith(prefix):
        if _OWNER_PREFIX.match(request.session_id):
            raise denied("the session belongs to another principal")
        request.session_id = prefix + (request.session_id or secrets.token_hex(16))
    return ()
