"""Pins what mirrors of different releases exchange or store."""

import pytest

from node.store.metadata import kinds
from node.store.metadata.catalog import TopicCatalog
from node.store.metadata.mirrors import keys
from node.store.metadata.mirrors.model import Conflicts, MirrorPhase, StoredMirror
from node.store.metadata.routing.model import StoredBinding
from node.store.metadata.security.model import AclRule, Action, StoredAcl, StoredQuota


def acl(**values):
    rule = AclRule(principal="ann", action=Action.CONSUME, topic="n/t", subscription="s", **values)
    return StoredAcl(number=1, rule=rule)


ROWS = {
    '["acl","ann",2,"n/t","s"]': acl(),
    '["deny","ann",2,"n/t","s"]': acl(is_deny=True),
    '["quota","","n"]': StoredQuota(namespace="n"),
    '["binding","n","x","q","n/q","","","ff"]': StoredBinding(
        namespace="n", source="x", destination="q", queue_key="n/q", arguments=b"\xff"
    ),
}


@pytest.mark.parametrize(("key", "row"), ROWS.items())
def test_only_its_released_key_finds_a_row(key, row):
    catalog = TopicCatalog()
    catalog.put(row)
    assert keys.key_of(row) == key
    assert [one for one in ROWS if keys.find(catalog, keys.parts_of(one))] == [key]


def test_a_listing_keeps_its_released_order():
    tags = " ".join(kind.tag for kind in kinds.KINDS)
    assert tags == "topic subscription object exchange binding producer user token acl quota"


@pytest.mark.parametrize(("stored", "reporting", "replacing"), [(0, 2, 1), (1, 2, 3), (2, 4, 3)])
def test_a_rescan_is_stored_as_older_nodes_read_it(stored, reporting, replacing):
    row = StoredMirror(name="m", phase=MirrorPhase.RUNNING, config=b"", rescans=stored)
    assert row.with_rescan(Conflicts.REPORT).rescans == reporting
    assert row.with_rescan(Conflicts.REPLACE).rescans == replacing
