"""The console marks a node that has the setting leads_last."""

import pytest

from tests.real_nodes import cluster_fixture

pytestmark = pytest.mark.exhaustive

cluster = cluster_fixture(1, http=True, settings={"leads_last": "true"}, scope="module")


async def test_the_list_and_the_page_of_a_node_say_that_it_leads_last(console):
    for route in "nodes", "nodes/1":
        await console.open(route)
        await console.shows("Leads last")
