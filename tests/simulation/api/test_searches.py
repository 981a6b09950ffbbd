"""Tests the searches that a node performs on bodies, and who may ask for them."""

from urllib.parse import quote

import pytest

from quorumq.v1 import admin_pb2 as pb
from quorumq.v1.records_pb2 import Record
from quorumq.v1.security_pb2 import GrantAccessRequest
from tests.simulation.api.secured import QUEUE, TOPIC, entry, refused, root, secured
from tests.simulation.management.harness import with_shop

pytestmark = pytest.mark.longer

WANTED = "body.id == 7"
MATCH = b'{"id": 7}'


@secured
async def test_a_queue_is_searched_page_by_page(setup):
    await setup.topic("shop/carts", "queue", partitions=3)
    large = b'{"id": 7, "note": "%b"}' % (b"x" * 70_000)
    values = [MATCH, b'{"id": 8}', b"\xff"] * 5 + [large]
    records = [Record(key=b"%d" % key, value=value) for key, value in enumerate(values)]
    await setup.api.publisher.publish("shop/carts", records, root())
    request = pb.BrowseRecordsRequest(
        topic="shop/carts", subscription="queue", filter=WANTED, page_size=3
    )
    total = pb.RecordSearch()
    while True:
        page = await setup.api.admin.browse_records(request, root())
        assert not page.records
        total.matches.extend(page.search.matches)
        total.scanned_records += page.search.scanned_records
        total.unsearched_records += page.search.unsearched_records
        if not page.next_page_token:
            break
        request.page_token = page.next_page_token
    assert sorted(int(one.record.key) for one in total.matches) == [0, 3, 6, 9, 12]
    assert (total.scanned_records, total.unsearched_records) == (16, 1)
    request.filter = "body.id =="
    with refused("BAD_REQUEST", "filter"):
        await setup.api.admin.browse_records(request, root())


@secured
async def test_searching_a_queue_needs_the_right_to_consume_it(setup):
    await setup.api.publisher.publish(TOPIC, [Record(value=MATCH)], root())
    worker = await setup.user("worker", f"consume {TOPIC} queue")
    lacking = [
        await setup.user("sender", f"produce {TOPIC}", f"describe {TOPIC}"),
        await setup.user("neighbour", f"consume {TOPIC} other"),
        await setup.user("denied", f"admin {TOPIC}", f"deny consume {TOPIC}"),
    ]
    await setup.reach_all_nodes()
    search = pb.BrowseRecordsRequest(**QUEUE, filter=WANTED)
    # The count of a dry run would reveal what the bodies hold.
    count = pb.RedriveRequest(dead_letter_topic=TOPIC, kept_by="queue", filter=WANTED, dry_run=True)
    for user in lacking:
        with refused("PERMISSION_DENIED"):
            await setup.api.admin.browse_records(search, user())
        with refused("PERMISSION_DENIED"):
            await setup.api.admin.redrive(count, user())
    page = await setup.api.admin.browse_records(search, worker())
    assert [one.record.value for one in page.search.matches] == [MATCH]


@with_shop
async def test_searching_a_topic_over_http_needs_the_right_to_consume_it(cluster, api):
    async def grant(right):
        request = GrantAccessRequest(entries=[entry("ada", right)])
        await cluster.nodes[1].services.api.security.grant_access(request, root())

    await api.put("queues/shop/jobs", durable=True)
    await api.add_ada()
    await grant(f"produce {TOPIC}")
    ada = api.of("ada")
    path = "v1/topics/shop%2Fjobs/records"
    await ada.require("POST", path, {"records": [{"value": MATCH.decode()}, {"value": "{}"}]})
    search = f"{path}?filter={quote(WANTED)}"
    assert await ada.status("GET", search) == 403
    await grant(f"consume {TOPIC}")
    page = await ada.get(search)
    assert [one["value"] for one in page["records"]] == [MATCH.decode()]
