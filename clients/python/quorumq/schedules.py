"""Schedules, which publish a record later or repeatedly. schedules.proto describes the results."""

from __future__ import annotations

from quorumq import methods
from quorumq.admin import ServiceCalls
from quorumq.arguments import Duration, methods_name_arguments, milliseconds
from quorumq.records import Headers, encoded_header, header_pairs
from quorumq.v1 import records_pb2
from quorumq.v1 import schedules_pb2 as pb
from quorumq.values import Value, encode_value


@methods_name_arguments
class Schedules(ServiceCalls):
    """Manages schedules, which publish a record later or repeatedly.

    It is available as `client.schedules`. Results and `timeout_ms` work as in `Admin`.

    ```python
    await client.admin.create_topic("reminders")
    await client.schedules.create_schedule(
        b"send the report", topic="reminders", schedule_id="daily", cron="0 6 * * *"
    )
    print(await client.schedules.cancel_schedule("daily"))
    ```

    ```text
    True
    ```
    """

    async def create_schedule(
        self,
        value: Value,
        *,
        topic: str | None = None,
        queue: str | None = None,
        schedule_id: str | None = None,
        delay_ms: Duration = 0,
        period_ms: Duration | None = None,
        repeat: int | None = None,
        cron: str = "",
        time_zone: str = "",
        catch_up_ms: Duration | None = None,
        key: bytes | None = None,
        headers: Headers = (),
        subject: str = "",
        priority: int = 0,
        ttl_ms: Duration | None = None,
        namespace: str = "",
    ) -> pb.CreateScheduleResponse:
        """Publishes a record to a topic or a queue after `delay_ms`, and then every `period_ms`.

        `repeat` limits how many occurrences follow the first. With `cron`, such a series begins at
        every matching time. A call that repeats a `schedule_id` changes nothing, and raises
        AlreadyExists if its other arguments differ. The namespace is by default that of the topic.
        """
        if (topic is None) == (queue is None):
            raise ValueError("give exactly one of topic and queue")
        if repeat is not None and repeat < 0:
            raise ValueError(f"repeat is {repeat}; use None to repeat without end")
        if period_ms is None and repeat:
            raise ValueError("repeat needs period_ms")
        if schedule_id == "":
            raise ValueError("schedule_id is empty")
        timing = pb.ScheduleTiming(
            delay_ms=milliseconds("delay_ms", delay_ms),
            period_ms=milliseconds("period_ms", period_ms),
            repeat=repeat,
            endless=repeat is None and period_ms is not None,
            cron=cron,
            time_zone=time_zone,
            catch_up_ms=milliseconds("catch_up_ms", catch_up_ms),
        )
        record = records_pb2.Record(
            value=encode_value(value, self._connection.codec),
            key=key,
            headers=map(encoded_header, header_pairs(headers)),
            subject=subject,
            priority=priority,
            ttl_ms=milliseconds("ttl_ms", ttl_ms),
        )
        request = pb.CreateScheduleRequest(
            namespace=namespace,
            schedule_id=schedule_id or self._connection.new_id(),
            topic=topic,
            queue=queue,
            record=record,
            timing=timing,
        )
        return await self._call(methods.CREATE_SCHEDULE, request)

    async def list_schedules(
        self,
        *,
        namespace: str | None = "",
        prefix: str = "",
        topic: str = "",
        queue: str = "",
        only_blocked: bool = False,
        with_records: bool = False,
    ) -> list[pb.ScheduleInfo]:
        """Lists the unfinished schedules by id. A `namespace` of None stands for all."""
        request = pb.ListSchedulesRequest(
            namespace=namespace,
            all_namespaces=namespace is None,
            prefix=prefix,
            topic=topic,
            queue=queue,
            only_blocked=only_blocked,
            with_records=with_records,
        )
        pages = self._pages(methods.LIST_SCHEDULES, request)
        return [schedule async for page in pages for schedule in page.schedules]

    async def cancel_schedule(self, schedule_id: str, *, namespace: str = "") -> bool:
        """Cancels a schedule. Occurrences that are being stored at this moment may still arrive.

        Returns False if the schedule did not exist, which can also happen if the request was
        retried after a lost response.
        """
        request = pb.CancelScheduleRequest(namespace=namespace, schedule_id=schedule_id)
        return (await self._call(methods.CANCEL_SCHEDULE, request)).existed
