"""Asks before administrators take away their own right, which they could not restore themselves.

Without a terminal nothing is asked, so that a script can hand the right over to another user.
"""

from __future__ import annotations

import sys
from collections.abc import Callable

from node.cli.framework.session import ask, run
from quorumq.v1 import security_pb2 as pb


def confirm_lockout(yes: bool, loses_right: Callable[[pb.WhoAmIResponse], bool]) -> None:
    """Raises click.Abort if `loses_right` holds for the caller, and the user does not agree."""
    if yes or sys.stdin is None or not sys.stdin.isatty():
        return
    caller = run(lambda client: client.security.whoami())
    if not caller.unrestricted and granting_principals(caller) and loses_right(caller):
        ask(
            "You will no longer be an administrator, and only another one or the root token can"
            " undo that. Continue?"
        )


def granting_principals(caller: pb.WhoAmIResponse) -> set[str]:
    """Returns the principals whose entries make the caller an administrator of the cluster."""
    return {it.principal for it in caller.acls if it.cluster and it.action == pb.ACL_ACTION_ADMIN}
