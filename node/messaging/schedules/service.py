"""Creates, lists and cancels schedules. It checks no rights.

A schedule is a catalog object with a record and the times at which timer.py publishes it. One that
is created in a transaction is *pending* until that commits (see pending.py).

A schedule whose `next_at_ms` is 0 has finished. If the client chose its id, it has a `digest` of
the request, which makes its creation idempotent.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass

from cluster.api import ClusterTime, RandomSource
from node.base.rpc.call import Deadline
from node.base.rpc.errors import RequestRefused, bad_request
from node.messaging.queues.replicated.directory import QueueDirectory
from node.messaging.schedules.directory import Schedule, ScheduleDirectory
from node.messaging.schedules.occurrences import (
    check_accepted,
    schedule_key,
    stored_record,
)
from node.messaging.schedules.pending import outcome_of
from node.messaging.schedules.timeline import first_progress
from node.messaging.transactions.service import TransactionService
from node.store.metadata.objects.access import CatalogObjects
from node.store.metadata.objects.commands import PutObject
from node.store.metadata.objects.model import OBJECT_BYTES_MAX, SCHEDULE_KIND, StoredObject
from node.store.metadata.partition_router import PartitionRouter, full_name, require_topic
from node.store.metadata.topics.model import Topic
from node.store.metadata.topics.names import escape
from node.v1.schedules_pb2 import ScheduleCreator, StoredSchedule
from quorumq.v1 import schedules_pb2 as pb

# These count unfinished schedules. One principal can use half of each.
SCHEDULES_MAX = 10_000
SCHEDULES_BYTES_MAX = 32 << 20
# Room that is reserved for a schedule's progress, which grows after its creation.
_PROGRESS_BYTES_MAX = 3_000


@dataclass(eq=False)
class ScheduleService:
    """Its methods raise RequestRefused."""

    router: PartitionRouter
    objects: CatalogObjects
    transactions: TransactionService
    random: RandomSource
    time: ClusterTime

    def __post_init__(self) -> None:
        self.directory = ScheduleDirectory(self.router.catalog)
        self.queues = QueueDirectory(self.router.catalog)
        # By principal: before this version of the catalog, no limit can have been reached.
        self._recount_at_version: dict[str | None, int] = {}

    async def create(
        self,
        request: pb.CreateScheduleRequest,
        creator: ScheduleCreator,
        deadline: Deadline,
        *,
        check: Callable[[Topic], None],
        is_restricted: bool,
        awaited_session: str = "",
    ) -> tuple[Schedule, bool]:
        """Returns the schedule, and whether it existed. The request has its namespace and a full
        topic name. `check` sees the topic that stores the occurrences, and may refuse it. With
        `awaited_session`, a new schedule is pending until that session's transaction commits.
        `is_restricted` applies the limits per principal to the creator."""
        stored = self._stored_schedule(request, creator, awaited_session)
        key = schedule_key(request.namespace, stored.schedule_id)
        existing: list[Schedule] = []  # `make` appends the schedule that has the key, if any.

        def make(request_id: int) -> PutObject | None:
            topic, subscription_id = self._target(request)
            check(topic)
            if (old := self.directory.get(key)) is not None:
                existing.append(old)
                return None
            check_accepted(stored, topic)
            self._check_room(stored, creator.name if is_restricted else None)
            return PutObject(
                kind=SCHEDULE_KIND,
                name=key,
                value=stored.SerializeToString(),
                revision=0,  # The object must not exist yet.
                topic_id=topic.topic_id,
                subscription_id=subscription_id,
                request_id=request_id,
            )

        while (row := await self.objects.write(make, deadline)) is None:
            if await self._is_repeat(existing[-1], stored, deadline):
                return existing[-1], True
        if (created := self.directory.decode(row)) is None:
            raise RequestRefused("TOPIC_NOT_FOUND", "the target has just been deleted")
        return created, False

    async def unfinished(self, deadline: Deadline) -> Iterable[Schedule]:
        """Returns the active schedules, from this node's catalog if the controller is silent."""
        await self.objects.refresh(deadline)
        return (
            one for one in self.directory.all().values() if one.next_at_ms and not one.is_pending
        )

    async def cancel(self, key: str, deadline: Deadline, check: Callable[[Schedule], None]) -> bool:
        """Returns whether the schedule was unfinished. `check` may refuse the cancellation."""
        was_running = False

        def find() -> StoredObject | None:
            nonlocal was_running
            if (schedule := self.directory.get(key)) is None:
                return None
            check(schedule)
            was_running = schedule.next_at_ms > 0
            return schedule.row

        return await self.objects.delete(find, deadline) and was_running

    async def remove(self, schedule: Schedule, deadline: Deadline) -> bool:
        """Deletes this revision of a schedule. Returns False if it has been replaced already."""

        def find() -> StoredObject | None:
            return schedule.row if self.is_current(schedule) else None

        return await self.objects.delete(find, deadline)

    async def update(self, schedule: Schedule, stored: StoredSchedule, deadline: Deadline) -> bool:
        """Replaces this revision of a schedule. Returns False if it has been replaced already."""

        def make(request_id: int) -> PutObject | None:
            return schedule.replaced_by(stored, request_id) if self.is_current(schedule) else None

        return await self.objects.write(make, deadline) is not None

    async def resolve(self, schedule: Schedule, deadline: Deadline, *, aborts: bool) -> bool:
        """Concludes a pending schedule. Returns False if its transaction may still commit, which
        `aborts` prevents."""
        key = schedule.stored.awaited_session
        is_committed = await outcome_of(self.transactions, key, deadline, aborts=aborts)
        if is_committed is not None:
            await self.conclude(schedule, deadline, is_committed=is_committed)
        return is_committed is not None

    async def conclude(self, schedule: Schedule, deadline: Deadline, *, is_committed: bool) -> None:
        """Puts a pending schedule into effect or deletes it, unless that has been done."""
        if is_committed:
            stored = deepcopy(schedule.stored)
            stored.awaited_session = ""
            await self.update(schedule, stored, deadline)
        else:
            await self.remove(schedule, deadline)

    def is_current(self, schedule: Schedule) -> bool:
        row = self.router.catalog.object_by_name(SCHEDULE_KIND, schedule.row.name)
        return row is not None and row.revision == schedule.row.revision

    async def _is_repeat(self, old: Schedule, new: StoredSchedule, deadline: Deadline) -> bool:
        """Returns whether `new` repeats the creation of `old`. Otherwise it resolves or removes
        `old`, so that the creation can be retried, or raises ALREADY_EXISTS."""
        if old.is_pending and old.stored.awaited_session != new.awaited_session:
            # A client repeats a transaction after a failover, and cannot wait for the timer.
            await self.resolve(old, deadline, aborts=True)
        elif old.stored.digest == new.digest:
            return True
        elif old.next_at_ms:
            text = f"schedule {new.schedule_id!r} exists with other contents"
            raise RequestRefused("ALREADY_EXISTS", text)
        else:
            # An overwritten object would keep its number, and with it its transactions' session.
            await self.remove(old, deadline)
        return False

    def _stored_schedule(
        self, request: pb.CreateScheduleRequest, creator: ScheduleCreator, awaited_session: str
    ) -> StoredSchedule:
        if not request.HasField("record"):
            raise bad_request("record", "is required")
        stored = StoredSchedule(
            schedule_id=request.schedule_id or f"{self.random.randrange(0, 1 << 128):032x}",
            queue=request.queue,
            timing=request.timing,
            record=stored_record(request.record),
        )
        if request.schedule_id:
            contents = stored.SerializeToString(deterministic=True)
            stored.digest = hashlib.sha256(f"{request.topic} ".encode() + contents).digest()
        stored.creator.CopyFrom(creator)
        stored.awaited_session = awaited_session
        stored.progress.CopyFrom(first_progress(request.timing, self.time.date_ms()))
        excess = stored.ByteSize() + _PROGRESS_BYTES_MAX - OBJECT_BYTES_MAX
        if excess > 0:
            text = f"with its names and its creator's groups, it has {excess} bytes too many"
            raise RequestRefused("RECORD_TOO_LARGE", f"the schedule is too large: {text}")
        return stored

    def _target(self, request: pb.CreateScheduleRequest) -> tuple[Topic, str]:
        """Returns the topic, and the id of the subscription if the target is a queue."""
        catalog = self.router.catalog
        if request.HasField("topic"):
            return require_topic(catalog, full_name(request.topic), None), ""
        if (queue := self.queues.get(f"{request.namespace}/{escape(request.queue)}")) is None:
            text = f"namespace {request.namespace} has no replicated queue {request.queue!r}"
            raise RequestRefused("SUBSCRIPTION_NOT_FOUND", text)
        return require_topic(catalog, queue.topic, None), queue.subscription_id

    def _check_room(self, stored: StoredSchedule, principal: str | None) -> None:
        """Raises RequestRefused if a new schedule exceeds a limit. Simultaneous calls can exceed
        these limits, but not those on all catalog objects."""
        version = self.router.catalog.version
        if version < self._recount_at_version.get(principal, 0):
            return
        running = [schedule for schedule in self.directory.all().values() if schedule.next_at_ms]
        spare = _spare_schedules(stored, running, "the cluster", suffix="", divisor=1)
        if principal is not None:
            own = [schedule for schedule in running if schedule.creator == principal]
            own_spare = _spare_schedules(stored, own, principal, suffix="_per_principal", divisor=2)
            spare = min(spare, own_spare)
        # Each version adds at most one schedule, so most calls need not count them all.
        valid = {name: until for name, until in self._recount_at_version.items() if until > version}
        self._recount_at_version = valid | {principal: version + spare}


def _spare_schedules(
    new: StoredSchedule, existing: list[Schedule], owner: str, *, suffix: str, divisor: int
) -> int:
    """Returns how many more schedules certainly fit after `new`, within 1/`divisor` of the limits.
    Raises RequestRefused, with `suffix` after the limit's name, if `new` does not fit."""
    count = len(existing) + 1
    count_max = SCHEDULES_MAX // divisor
    if count > count_max:
        text = f"{owner} may have {count_max} schedules: cancel some"
        raise RequestRefused("QUOTA", text, limit=("schedules" + suffix, count_max))
    size = new.ByteSize() + sum(len(schedule.row.value) for schedule in existing)
    bytes_max = SCHEDULES_BYTES_MAX // divisor
    if size > bytes_max:
        text = f"{owner} may have {bytes_max} bytes of schedules: cancel some"
        raise RequestRefused("QUOTA", text, limit=("schedule_bytes" + suffix, bytes_max))
    return min(count_max - count, (bytes_max - size) // OBJECT_BYTES_MAX)
