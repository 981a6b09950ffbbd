"""Code for nodes of an earlier release goes when no supported release needs it any more.

Such a fallback reacts to an error or to a missing field, and names no version that
test_version_gates.py could find. It is therefore listed here. When `SERVED_VERSION_MIN` rises, a
test names the fallbacks to delete. A place is a file and a name that occurs in it.
"""

import ast
import re
from functools import cache

import pytest

from cluster import features
from tests.tidy.source import product_sources, snippet, within

# Each place has the first machine version whose nodes do not need it, which may be the next one.
FALLBACKS = {
    "node/cli/backup/cut.py:_capture_together": 31,
    "node/messaging/backup/settlement_holds.py:hold_settlements": 31,
    "node/delivery/dead_letters/redriver.py:selective_step": 31,
    "node/messaging/policies/impact.py:knows_own_settings": 31,
}

# These places see the same errors for other reasons, such as a feature that a topic lacks or
# a peer that is still starting.
NOT_FALLBACKS = {
    "clients/python/quorumq/errors.py:FeatureNotEnabled",
    "clients/python/quorumq/requests.py:_ask",
    "node/api/admin/scans.py:_UNAVAILABLE",
    "node/api/auth/login_copies.py:after",
    "node/api/mirrors/queue_sink.py:_BAD_CONTENT",
    "node/api/provisioning/trial.py:check",
    "node/cli/messages/consume.py:_handle",
    "node/log/produce/refused_batches.py:_BAD_CONTENT",
    "node/messaging/routing/refusals.py:_BY_SETTINGS",
    "node/partition/commands/base.py:Reason",
    "node/store/metadata/partition_router.py:ask",
}

_SIGNS = ("FeatureNotEnabled", "FEATURE_NOT_ENABLED", "UNIMPLEMENTED")


def reacting_names(item, owner=None, is_in_function=False):
    """Yields the outermost function, or else the class or constant, around each reaction."""
    match item:
        case ast.Raise() | ast.Dict():  # A dict translates errors for a protocol.
            return
        case ast.Call(args=[ast.Constant() | ast.Attribute(), *_]) if _is_refusal(item):
            return
        case ast.Name(id=word) | ast.Attribute(attr=word) | ast.Constant(value=word) if (
            word in _SIGNS
        ):
            yield owner
        case ast.Assign(targets=[target]) | ast.AnnAssign(target=target) if owner is None:
            owner = ast.unparse(target)
        case ast.ClassDef(name=name) if not is_in_function:
            owner = name
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) if not is_in_function:
            owner, is_in_function = name, True
    for child in ast.iter_child_nodes(item):
        yield from reacting_names(child, owner, is_in_function)


def _is_refusal(call):
    return ast.unparse(call.func).endswith(("Refused", "Failed"))


@cache
def reactions():
    return {
        f"{source.path}:{name}"
        for source in product_sources()
        if within(source.module, ("cluster", "node", "quorumq"))
        and any(sign in source.text for sign in _SIGNS)
        for name in reacting_names(source.tree)
    }


def expired(served_version):
    return sorted(place for place, version in FALLBACKS.items() if version <= served_version)


def test_a_supported_release_needs_each_fallback():
    assert expired(features.SERVED_VERSION_MIN) == [], "delete these fallbacks"


def test_each_fallback_ends_with_the_next_version_at_the_latest():
    assert expired(features.MACHINE_VERSION + 1) == sorted(FALLBACKS)


def test_each_reaction_to_a_missing_feature_is_listed():
    unlisted = reactions() - FALLBACKS.keys() - NOT_FALLBACKS
    assert sorted(unlisted) == [], "add these to FALLBACKS or NOT_FALLBACKS"


def test_each_listed_place_exists():
    texts = {source.path: source.text for source in product_sources()}
    gone = sorted(NOT_FALLBACKS - reactions())
    for place in FALLBACKS:
        path, name = place.split(":")
        if not re.search(rf"\b{name}\b", texts.get(path, "")):
            gone.append(place)
    assert gone == []


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("def f():\n try: g()\n except (OSError, errors.FeatureNotEnabled): pass", ["f"]),
        ("class C:\n def f(self):\n  with suppress(FeatureNotEnabled): g()", ["f"]),
        ("def f(error): return error.code == 'UNIMPLEMENTED'", ["f"]),
        ("def f(error): return error.code() is StatusCode.UNIMPLEMENTED", ["f"]),
        ("_IGNORED = ('NO_LEADER', 'FEATURE_NOT_ENABLED')", ["_IGNORED"]),
        ("def f(): raise FeatureNotEnabled('no')", []),
        ("def f(): return RequestRefused('FEATURE_NOT_ENABLED', 'no')", []),
        ("_STATUS = {'UNIMPLEMENTED': 400}", []),
    ],
)
def test_the_check_recognizes_a_reaction(text, names):
    assert list(reacting_names(snippet(text).tree)) == names
