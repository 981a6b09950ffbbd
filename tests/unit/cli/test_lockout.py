"""Administrators at a terminal are asked before they take away their own right."""

import click
import pytest

from node.cli.security import acls, lockout, users
from quorumq.v1 import security_pb2 as pb

GROUPS = {"acl": acls.command, "user": users.command}


@pytest.mark.parametrize(
    ("line", "granted_to", "is_terminal", "is_asked"),
    [
        ("acl revoke al admin --cluster", ["al"], True, True),
        ("acl revoke al admin --cluster", ["al"], False, False),
        ("acl revoke al admin --cluster --yes", ["al"], True, False),
        ("acl revoke al admin --cluster", ["al", "group:ops"], True, False),
        ("acl revoke alice admin --cluster", ["al"], True, False),
        ("acl revoke al admin --topic orders", ["al"], True, False),
        ("acl deny group:ops admin --cluster", ["al"], True, True),
        ("acl deny alice admin --cluster", ["al"], True, False),
        ("user disable al", ["al"], True, True),
        ("user disable alice", ["al"], True, False),
    ],
)
def test_questions(monkeypatch, line, granted_to, is_terminal, is_asked):
    caller = pb.WhoAmIResponse(principal="al", groups=["group:ops"])
    for principal in granted_to:
        caller.acls.add(principal=principal, action=pb.ACL_ACTION_ADMIN, cluster=True)

    def change(_work):
        raise click.exceptions.Exit

    def decline(_question):
        raise click.Abort

    monkeypatch.setattr("sys.stdin.isatty", lambda: is_terminal)
    monkeypatch.setattr(lockout, "run", lambda _work: caller)
    monkeypatch.setattr(lockout, "ask", decline)
    for module in (acls, users):
        monkeypatch.setattr(module, "change", change)
    monkeypatch.setattr("node.cli.framework.given_names._look_up", lambda _ask: None)
    group, *arguments = line.split()
    with (
        pytest.raises(click.Abort if is_asked else click.exceptions.Exit),
        GROUPS[group].make_context(group, arguments) as context,
    ):
        GROUPS[group].invoke(context)
