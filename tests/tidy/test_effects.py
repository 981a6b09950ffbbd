"""Checks that every call that changes something says what it does to stored messages."""

import ast
import re
from importlib import import_module
from pathlib import Path

from node.api.consent import descriptions

ROOT = Path(__file__).parents[2]
LISTS = (
    descriptions.DESCRIBED.keys(),
    descriptions.PLAIN.keys(),
    descriptions.REMOVE_NOTHING,
    descriptions.CHECKED_AS_COMMANDS,
    descriptions.REMOVE_UNPROTECTED,
)
LISTED = set().union(*LISTS)
_READS = re.compile(r"Get|List|Describe|Preview|Browse|Trace|Summarize|Read|WhoAmI")
# Producers add messages, and consumers settle those that they have received.
_TRAFFIC = {"MessagingService", "Publish", "Transact", "OpenTransactionalProducer"}


def calls_in_api(*names):
    for path in (ROOT / "node/api").rglob("*.py"):
        for call in ast.walk(ast.parse(path.read_text())):
            if isinstance(call, ast.Call) and ast.unparse(call.func).split(".")[-1] in names:
                yield call


def operations_of(calls):
    firsts = (ast.unparse(first) for call in calls for first in call.args[:1])
    return {name for first in firsts for name in re.findall(r"'(\w+)'", first)}


def test_each_public_call_that_changes_something_is_listed():
    protos = (ROOT / "proto/quorumq/v1").glob("*.proto")
    files = [import_module(f"quorumq.v1.{path.stem}_pb2").DESCRIPTOR for path in protos]
    services = [one for file in files for one in file.services_by_name.values()]
    names = {
        method.name
        for service in services
        for method in service.methods
        if not (_READS.match(method.name) or {service.name, method.name} & _TRAFFIC)
    }
    assert "DeleteTopic" in names
    assert names - LISTED == set()


def test_each_audited_change_is_listed():
    operations = operations_of(calls_in_api("change", "run_change", "audited", "_audited"))
    assert "OffsetDelete" in operations
    assert operations - LISTED == set()


def test_no_listed_call_is_admitted_as_a_query():
    """A query does not pass the gate. The group's coordinator repeats this one as DeleteGroup."""
    assert operations_of(calls_in_api("query", "download")) & LISTED == {"DeleteConsumerGroup"}


def test_no_call_is_listed_twice():
    assert sum(map(len, LISTS)) == len(LISTED)
