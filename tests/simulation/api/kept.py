"""Creates, lists and redrives the dead letters that a declared queue keeps."""

from quorumq import methods
from quorumq.v1 import admin_pb2 as admin
from tests.simulation.admin_harness import ask
from tests.simulation.api.adapters import ANYONE
from tests.simulation.consume.redrive_harness import ended


def state_of(queue):
    machine = queue.cluster.brokers()[0].router.local(queue.group_id).store.machine
    return machine, next(iter(machine.queues))


async def fail_each(queue, records):
    for number, record in enumerate(records):
        await queue.publish(record)
        await queue.settle(await queue.get(wait_ms=1_000), dead_letter={"reason": f"r{number}"})


async def browsed(queue):
    request = admin.BrowseRecordsRequest(
        topic=queue.name,
        subscription=queue.subscription,
        states=[admin.RECORD_STATE_DEAD_LETTERING],
    )
    page = await queue.api.admin.browse_records(request, ANYONE)
    return [(one.record.value, one.dead_letter_reason) for one in page.records]


async def begin(queue, **wanted):
    if "selection" not in wanted:
        wanted["dead_letter_topic"] = queue.name
    request = admin.RedriveRequest(kept_by=queue.subscription, **wanted)
    return (await ask(queue.cluster, queue.via, methods.REDRIVE, request)).operation


async def redriven(queue, **wanted):
    operation = await ended(queue.cluster, await begin(queue, **wanted))
    assert operation.state == admin.OPERATION_STATE_SUCCEEDED, operation
    return operation.steps_done


async def reasons(queue):
    request = admin.SummarizeDeadLettersRequest(
        dead_letter_topic=queue.name, kept_by=queue.subscription
    )
    summary = await queue.api.admin.summarize_dead_letters(request, ANYONE)
    return {group.reason: group.record_count for group in summary.groups}
