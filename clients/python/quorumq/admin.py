"""The administration of topics, subscriptions and nodes. admin.proto describes the results."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from typing import Any, Literal, Protocol

from google.protobuf.field_mask_pb2 import FieldMask

from quorumq import methods, offsets
from quorumq.arguments import (
    Duration,
    check_not_text,
    config_message,
    methods_name_arguments,
    milliseconds,
    seconds,
)
from quorumq.channel import MESSAGE_BYTES_MAX, Method
from quorumq.connection import Connection
from quorumq.errors import PermissionDenied
from quorumq.merged_pages import merged_summary, merged_trace
from quorumq.offsets import Start, start_position
from quorumq.records import Record, record_of
from quorumq.v1 import admin_pb2 as pb
from quorumq.v1 import (
    connections_pb2,
    errors_pb2,
    events_pb2,
    messaging_pb2,
    queues_pb2,
    transactions_pb2,
)

PAGE_SIZE = 1000
_MATCHES_MAX = 20


class _PageRequest(Protocol):
    page_size: int
    page_token: str


class _Page(Protocol):
    next_page_token: str


_KINDS = {"stream": pb.SUBSCRIPTION_KIND_STREAM, "queue": pb.SUBSCRIPTION_KIND_QUEUE}


class ServiceCalls:
    """Makes the unary calls of a service, each within `timeout_ms`."""

    def __init__(self, connection: Connection, *, timeout_ms: Duration = 30_000) -> None:
        self._connection = connection
        self.timeout_ms = timeout_ms

    @property
    def _timeout_s(self) -> float:
        return seconds("timeout_ms", self.timeout_ms)

    async def _pages[P: _PageRequest, A: _Page](
        self, method: Method[P, A], request: P
    ) -> AsyncIterator[A]:
        """Every answer to a request that is asked for page by page."""
        request.page_size = PAGE_SIZE
        while True:
            page = await self._call(method, request)
            yield page
            request.page_token = page.next_page_token
            if not request.page_token:
                return

    async def _listed[P: _PageRequest, A: _Page, T](
        self, method: Method[P, A], request: P, items: Callable[[A], Iterable[T]], limit: int | None
    ) -> list[T]:
        """Returns the items of all pages, or the first `limit` of them."""
        found: list[T] = []
        while limit is None or len(found) < limit:
            request.page_size = PAGE_SIZE if limit is None else min(PAGE_SIZE, limit - len(found))
            page = await self._call(method, request)
            found += items(page)
            request.page_token = page.next_page_token
            if not request.page_token:
                break
        return found

    async def _call[Q, R](self, method: Method[Q, R], request: Q, *, extra_ms: int = 0) -> R:
        timeout_s = self._timeout_s + extra_ms / 1000
        return await self._connection.call(method, request, timeout_s=timeout_s)


@methods_name_arguments
class Admin(ServiceCalls):
    """Manages topics, subscriptions and nodes. It is available as `client.admin`.

    ```python
    await client.admin.create_topic("events", partitions=2, retention_ms=86_400_000)
    await client.admin.create_subscription("events", "audit", kind="stream", start="earliest")
    described = await client.admin.describe_topic("events")
    print(described.topic.name, len(described.partitions), described.subscriptions)
    ```

    ```text
    default/events 2 ['audit']
    ```

    Results are protobuf messages, whose fields are described in proto/quorumq/v1. Print one to see
    its contents. A call that names a missing topic, subscription, node or operation raises
    NotFound. A call that returns an Operation only starts the work; see `watch_operation`.

    Attributes:
        timeout_ms: How long each request is retried, where that is safe. The default is 30,000.
    """

    # -------------------------------------------------------------------------------------- topics

    async def create_topic(
        self,
        /,
        name: str,
        *,
        partitions: int = 1,
        config: pb.TopicConfig | None = None,
        validate_only: bool = False,
        keep_existing: bool = False,
        **settings: int | timedelta | str,
    ) -> pb.TopicInfo:
        """Creates a topic, unless it already exists with the same settings.

        Returns once its partitions have leaders, or after 10 seconds.

        Args:
            name: "name" or "namespace/name". Each part has up to 200 letters, digits, dots, hyphens
                and underscores.
            partitions: 1 to 1,000. The number can be raised later, but not lowered.
            config: A TopicConfig message, whose fields override the other arguments.
            validate_only: Whether to check the request without creating anything.
            keep_existing: Whether an existing topic may have other settings; see `declare_topic`.
            **settings: Fields of TopicConfig, such as `retention_ms`, `retention_bytes`,
                `replication_factor` and `compaction`. By default, records are kept forever.

        Raises:
            AlreadyExists: The topic exists with different settings.
            InvalidRequest: The name or the value of a setting is invalid.
        """
        wanted = config_message(pb.TopicConfig, {"partitions": partitions, **settings})
        if config is not None:
            wanted.MergeFrom(config)
        request = pb.CreateTopicRequest(
            name=name, config=wanted, validate_only=validate_only, keep_existing=keep_existing
        )
        response = await self._call(methods.CREATE_TOPIC, request)
        if not validate_only:
            self._connection.created(name)
        return response.topic

    async def declare_topic(self, /, name: str, **options: Any) -> None:
        """Creates a topic if it is missing, with the options of `create_topic`.

        An existing topic keeps its settings, so an application can call this at each start, also
        after an operator has changed one. Any right on the topic then suffices.
        """
        await self.create_topic(name, keep_existing=True, **options)

    async def alter_topic(
        self,
        /,
        name: str,
        *,
        reset: Sequence[str] = (),
        allow_data_loss: bool = False,
        **settings: int | timedelta | str,
    ) -> pb.AlterTopicResponse:
        """Changes the given settings of a topic, and restores the defaults of those in `reset`.

        The settings are those of `create_topic`. Raising `partitions` adds partitions, and
        placement="dedicated" moves the topic out of its shared Raft group.

        A change that would delete records, or add partitions to a compacted topic that has some,
        raises FailedPrecondition unless `allow_data_loss` is set.
        """
        check_not_text("reset", reset)
        request = pb.AlterTopicRequest(
            name=name,
            config=config_message(pb.TopicConfig, settings),
            update_mask=FieldMask(paths=[*settings, *reset]),
            allow_data_loss=allow_data_loss,
        )
        return await self._call(methods.ALTER_TOPIC, request)

    async def activate_topic(self, name: str) -> pb.TopicInfo:
        """Turns a copy that was set aside or restored under another name into an ordinary topic."""
        request = pb.AlterTopicRequest(name=name, activate=True)
        return (await self._call(methods.ALTER_TOPIC, request)).topic

    async def delete_topic(self, name: str, *, topic_id: str | None = None) -> None:
        """Deletes a topic with its records and subscriptions.

        Raises:
            TopicNotFound: The topic does not exist.
            TopicReplaced: `topic_id` is given, and the topic of this name has a different id.
        """
        await self._call(methods.DELETE_TOPIC, pb.DeleteTopicRequest(name=name, topic_id=topic_id))
        self._connection.forget(name)

    async def describe_topic(self, name: str) -> pb.DescribeTopicResponse:
        """Returns a topic's settings, and the offsets, size and replicas of each partition."""
        return await self._call(methods.DESCRIBE_TOPIC, pb.DescribeTopicRequest(name=name))

    async def list_topics(
        self,
        *,
        namespace: str | None = None,
        prefix: str = "",
        name_contains: str = "",
        placement: pb.Placement | None = None,
        limit: int | None = None,
        order: queues_pb2.ListOrder | None = None,
    ) -> list[pb.TopicInfo]:
        """Returns the topics that match all given filters, sorted by name.

        Args:
            namespace: The namespace to list. The default is all.
            prefix: The beginning of the name, without the namespace.
            name_contains: A part of the name, ignoring case.
            placement: Selects shared or dedicated topics.
            limit: The maximum number of results.
            order: Ranks the results by size, backlog or rate, and returns at most the top 1,000.
        """
        request = pb.ListTopicsRequest(
            namespace=namespace,
            name_prefix=prefix,
            name_contains=name_contains,
            placement=placement,
            order=order,
        )
        return await self._listed(methods.LIST_TOPICS, request, lambda page: page.topics, limit)

    async def metadata(self, *topics: str) -> pb.GetMetadataResponse:
        """Returns the addresses of the nodes and the partition leaders of the given topics.

        A missing topic is reported in the `error` field of its entry, and raises nothing.
        """
        request = pb.GetMetadataRequest(topics=topics)
        return await self._call(methods.GET_METADATA, request)

    # ---------------------------------------------------------------------------- offsets, records

    async def list_offsets(
        self,
        topic: str,
        queries: Mapping[int, Start],
        *,
        by_created: bool = False,
        include_uncommitted: bool = False,
    ) -> dict[int, pb.OffsetResult]:
        """Looks up an offset in each given partition, and returns the results by partition.

        Args:
            queries: Maps partitions to "earliest", "latest", an offset or a `Time`.
            by_created: Whether to compare a `Time` with producer timestamps, not append times.
            include_uncommitted: Whether "latest" is the end of the partition even if transactions
                are open. By default, it is where the oldest open transaction begins.
        """
        return await offsets.list_offsets(
            self._connection,
            topic,
            queries,
            by_created=by_created,
            include_uncommitted=include_uncommitted,
            timeout_s=self._timeout_s,
        )

    async def get_record(self, topic: str, partition: int, offset: int) -> Record:
        """Returns the record at an offset, without consuming it.

        Raises:
            RecordNotFound: The record has been deleted.
            OffsetOutOfRange: The partition has not reached this offset.
        """
        return (await self.get_entry(topic, partition, offset))[0]

    async def get_entry(self, topic: str, partition: int, offset: int) -> tuple[Record, str]:
        """Like `get_record`, and also returns the id that the record has for Redis clients."""
        response = await self._call(
            methods.GET_RECORD,
            pb.GetRecordRequest(
                topic=topic, partition=partition, offset=offset, max_message_bytes=MESSAGE_BYTES_MAX
            ),
        )
        record = record_of(
            response.record,
            topic=topic,
            partition=response.partition,
            offset=response.offset,
            append_time_ms=response.append_time_ms,
        )
        return record, response.entry_id

    async def delete_records(
        self, topic: str, before: Mapping[int, int] | None = None
    ) -> pb.DeleteRecordsResponse:
        """Deletes the oldest records of a topic, for all readers and subscriptions.

        `before` maps each partition to the first offset to keep. None deletes all current records.

        Raises:
            OffsetOutOfRange: An offset is beyond the end of its partition. Nothing is deleted.
            FailedPrecondition: A transaction is open below an offset. That partition is unchanged.
        """
        if before is None:
            partitions = (
                await self._connection.topic(topic, timeout_s=self._timeout_s)
            ).partition_count
            ends = await self.list_offsets(
                topic, dict.fromkeys(range(partitions), "latest"), include_uncommitted=True
            )
            before = {partition: end.offset for partition, end in ends.items()}
        request = pb.DeleteRecordsRequest(topic=topic)
        for partition, offset in before.items():
            request.before.add(partition=partition, offset=offset)
        return await self._call(methods.DELETE_RECORDS, request)

    async def list_producers(
        self, topic: str, *, partition: int | None = None
    ) -> list[pb.ProducerInfo]:
        """Returns the idempotent producers of each partition, with their last sequence numbers."""
        request = pb.ListProducersRequest(topic=topic, partition=partition)
        pages = self._pages(methods.LIST_PRODUCERS, request)
        return [found async for page in pages for found in page.producers]

    # ------------------------------------------------------------------------------- subscriptions

    async def create_subscription(
        self,
        /,
        topic: str,
        name: str,
        *,
        kind: Literal["stream", "queue"] | pb.SubscriptionKind,
        start: Start | None = None,
        config: pb.SubscriptionConfig | None = None,
        keep_existing: bool = False,
        **settings: int | timedelta | str,
    ) -> pb.SubscriptionInfo:
        """Creates a subscription of a topic, unless it already exists with the same settings.

        Args:
            kind: A "queue" leases each record to one consumer, and retries records individually. A
                "stream" assigns each partition to one consumer, which receives it in order.
            start: "earliest", "latest", an offset or a `Time`, in each partition. The default skips
                the records that the topic already has, unless that would delete them: the first
                subscription of a topic with `retention_consumed` receives them.
            config: A SubscriptionConfig message, whose fields override the other arguments.
            keep_existing: Whether an existing subscription may have other settings.
            **settings: Fields of SubscriptionConfig.

        The main settings of a queue are:
            retry_delay_ms: The delay of the first retry, 1,000 by default. Each retry doubles it.
            retry_delay_ms_max: The longest delay. The default is 60,000.
            failed_attempts_max: The number of failures after which a record is dead-lettered. The
                default is 20 with a dead-letter topic, and otherwise 0, which means no limit.
            dead_letter_topic: The topic that receives dead letters, which you must create. Without
                this setting, the subscription keeps them until they are redriven or purged.
            lease_ms: The duration of a lease. The default of 0 means as long as the session.
            ordered_by_key: Whether a record waits until the previous one with its key is
                acknowledged or dead-lettered.

        Raises:
            TopicNotFound: The topic does not exist.
            AlreadyExists: The subscription exists with different settings.
        """
        if isinstance(kind, str) and kind not in _KINDS:
            raise ValueError(f"a subscription's kind is 'stream' or 'queue', not {kind!r}")
        number = _KINDS[kind] if isinstance(kind, str) else kind
        wanted = config_message(pb.SubscriptionConfig, {"kind": number, **settings})
        if config is not None:
            wanted.MergeFrom(config)
        request = pb.CreateSubscriptionRequest(
            topic=topic, name=name, config=wanted, keep_existing=keep_existing
        )
        if start is not None:
            request.start.CopyFrom(start_position(start))
        return (await self._call(methods.CREATE_SUBSCRIPTION, request)).subscription

    async def declare_subscription(
        self, /, topic: str, name: str, *, kind: Literal["stream", "queue"], **options: Any
    ) -> None:
        """Creates a subscription if it is missing, with the options of `create_subscription`.

        An existing subscription keeps its settings and its position, as with `declare_topic`.

        Raises:
            AlreadyExists: The subscription is of the other kind, or lacks the `ordered_by_key` or
                `message_groups` that the call asks for.
        """
        await self.create_subscription(topic, name, kind=kind, keep_existing=True, **options)

    async def alter_subscription(
        self,
        /,
        topic: str,
        name: str,
        *,
        reset: Sequence[str] = (),
        allow_data_loss: bool = False,
        **settings: int | timedelta | str,
    ) -> pb.SubscriptionInfo:
        """Changes the given settings, and restores the defaults of those in `reset`.

        The settings are those of `create_subscription`, except that `kind`, `ordered_by_key` and
        `message_groups` cannot change. A change that would delete or skip records raises
        FailedPrecondition unless `allow_data_loss` is set.
        """
        check_not_text("reset", reset)
        request = pb.AlterSubscriptionRequest(
            topic=topic,
            name=name,
            config=config_message(pb.SubscriptionConfig, settings),
            update_mask=FieldMask(paths=[*settings, *reset]),
            allow_data_loss=allow_data_loss,
        )
        return (await self._call(methods.ALTER_SUBSCRIPTION, request)).subscription

    async def delete_subscription(self, topic: str, name: str) -> None:
        """Deletes a subscription with its positions and leases."""
        request = pb.DeleteSubscriptionRequest(topic=topic, name=name)
        await self._call(methods.DELETE_SUBSCRIPTION, request)

    async def describe_subscription(
        self, topic: str, name: str, *, refresh: bool = False
    ) -> pb.DescribeSubscriptionResponse:
        """Returns a subscription's settings, and its backlog in each partition.

        With `refresh`, a queue first processes its new records, due times and expired leases.
        """
        request = pb.DescribeSubscriptionRequest(topic=topic, name=name, refresh=refresh)
        return await self._call(methods.DESCRIBE_SUBSCRIPTION, request)

    async def list_subscriptions(
        self,
        topic: str = "",
        *,
        name_contains: str = "",
        limit: int | None = None,
        order: queues_pb2.ListOrder | None = None,
    ) -> list[pb.SubscriptionInfo]:
        """Returns the subscriptions of one topic or of all. The options are as in `list_topics`."""
        request = pb.ListSubscriptionsRequest(topic=topic, name_contains=name_contains, order=order)
        method = methods.LIST_SUBSCRIPTIONS
        return await self._listed(method, request, lambda page: page.subscriptions, limit)

    async def list_consumer_groups(
        self, *, name_contains: str = "", with_lag: bool = False
    ) -> list[pb.ConsumerGroupInfo]:
        """Returns the Kafka consumer groups that the caller may see."""
        request = pb.ListConsumerGroupsRequest(name_contains=name_contains, with_lag=with_lag)
        pages = self._pages(methods.LIST_CONSUMER_GROUPS, request)
        return [found async for page in pages for found in page.groups]

    async def describe_consumer_group(self, name: str) -> pb.DescribeConsumerGroupResponse:
        """Returns a Kafka group's members, their partitions and its lag. Raises NotFound."""
        request = pb.DescribeConsumerGroupRequest(name=name)
        return await self._call(methods.DESCRIBE_CONSUMER_GROUP, request)

    async def delete_consumer_group(self, name: str) -> None:
        """Deletes a Kafka group with its positions. The records remain in their topics.

        Raises NotFound, or FailedPrecondition if the group has members.
        """
        await self._call(methods.DELETE_CONSUMER_GROUP, pb.DeleteConsumerGroupRequest(name=name))

    async def seek(
        self,
        topic: str,
        subscription: str,
        start: Start | Mapping[int, Start],
        *,
        allow_data_loss: bool = False,
    ) -> dict[int, int]:
        """Moves a subscription to replay or skip records, and returns its offsets by partition.

        `start` is "earliest", "latest", an offset or a `Time`. A mapping from partitions to these
        moves only those partitions. Consumers lose the records that they hold.

        An offset or a time that would skip unconsumed records raises FailedPrecondition unless
        `allow_data_loss` is set.
        """
        request = pb.SeekRequest(topic=topic, subscription=subscription)
        request.allow_data_loss = allow_data_loss
        if isinstance(start, Mapping):
            for partition, its_start in start.items():
                request.partitions.add(partition=partition, start=start_position(its_start))
        else:
            request.start.CopyFrom(start_position(start))
        response = await self._call(methods.SEEK, request)
        return {moved.partition: moved.position for moved in response.positions}

    async def purge(
        self,
        topic: str,
        subscription: str,
        partitions: Sequence[int] = (),
        *,
        keep_sessions: bool = False,
    ) -> int:
        """Discards a subscription's unsettled records, and returns their number.

        Args:
            partitions: The partitions to purge. The default is all.
            keep_sessions: Whether a queue's consumers keep their sessions, in which case the
                records that they hold count as settled. By default, they lose both.
        """
        request = pb.PurgeRequest(topic=topic, subscription=subscription, partitions=partitions)
        request.keep_sessions = keep_sessions
        return (await self._call(methods.PURGE, request)).purged_records

    async def browse_records(
        self,
        topic: str,
        subscription: str,
        *,
        partition: int | None = None,
        states: Sequence[int] = (),
        key: bytes | None = None,
        header: tuple[str, bytes | None] | None = None,
        start: Start = "earliest",
        selector: str = "",
    ) -> AsyncIterator[pb.BrowsedRecord]:
        """Yields a queue's unsettled records by append time, without leasing them.

        Args:
            partition, key: Select the records with this partition or key.
            states: Selects the records with one of these `RecordState` values.
            header: Selects by a (name, value) pair. A value of None matches any value.
            start: Where to begin in each partition.
            selector: An SQL-92 condition on headers.
        """
        name, value = header or ("", None)
        request = pb.BrowseRecordsRequest(
            topic=topic,
            subscription=subscription,
            partition=partition,
            states=states,  # type: ignore[arg-type]
            key=key,
            header_name=name,
            header_value=value,
            selector=selector,
            start=None if start == "earliest" else start_position(start),
        )
        async for page in self._pages(methods.BROWSE_RECORDS, request):
            for record in page.records:
                yield record

    async def cancel_records(
        self,
        topic: str,
        subscription: str,
        places: Sequence[tuple[int, int]] = (),
        *,
        dedup_ids: Sequence[str] = (),
    ) -> list[pb.CancelResult]:
        """Removes records from a queue subscription, even if a consumer holds them.

        Name up to 1,000 records, as (partition, offset) pairs in `places` or by their `dedup_ids`.
        Returns the results for `places`, followed by those for `dedup_ids`.
        """
        check_not_text("dedup_ids", dedup_ids)
        request = pb.CancelRecordsRequest(
            topic=topic,
            subscription=subscription,
            records=[pb.RecordToCancel(partition=p, offset=offset) for p, offset in places],
            dedup_ids=dedup_ids,
        )
        return list((await self._call(methods.CANCEL_RECORDS, request)).results)

    async def discard_waiting_dead_letters(self, topic: str, subscription: str) -> int:
        """Discards the dead letters that wait in a queue subscription because a destination is
        missing, full or unavailable. Returns their number."""
        request = pb.CancelRecordsRequest(
            topic=topic, subscription=subscription, waiting_dead_letters=True
        )
        return (await self._call(methods.CANCEL_RECORDS, request)).discarded_dead_letters

    async def list_leases(
        self,
        topic: str,
        subscription: str,
        *,
        partition: int | None = None,
        session_id: str = "",
    ) -> list[pb.LeaseInfo]:
        """Returns the leases of a queue subscription, optionally of one partition or session."""
        request = pb.ListLeasesRequest(
            topic=topic, subscription=subscription, partition=partition, session_id=session_id
        )
        pages = self._pages(methods.LIST_LEASES, request)
        return [found async for page in pages for found in page.leases]

    async def release_leases(
        self,
        topic: str,
        subscription: str,
        leases: Sequence[tuple[int, int]] = (),
        *,
        session_id: str = "",
    ) -> int:
        """Revokes leases, and returns the number of records that became available again.

        `leases` has (partition, lease id) pairs from `list_leases`. `session_id` adds all leases of
        that session.
        """
        request = pb.ReleaseLeasesRequest(
            topic=topic,
            subscription=subscription,
            leases=[pb.LeaseToRelease(partition=p, lease_id=lease_id) for p, lease_id in leases],
            session_id=session_id,
        )
        return (await self._call(methods.RELEASE_LEASES, request)).released_records

    async def list_sessions(self, topic: str, subscription: str) -> list[pb.SessionInfo]:
        """Returns the consumer sessions of a subscription."""
        request = pb.ListSessionsRequest(topic=topic, subscription=subscription)
        pages = self._pages(methods.LIST_SESSIONS, request)
        return [found async for page in pages for found in page.sessions]

    async def kick_session(self, topic: str, subscription: str, session_id: str) -> int:
        """Ends a consumer's session, and returns the number of records that this released."""
        request = pb.KickSessionRequest(
            topic=topic, subscription=subscription, session_id=session_id
        )
        return (await self._call(methods.KICK_SESSION, request)).released_records

    async def redrive(
        self,
        dead_letter_topic: str,
        *,
        topic: str = "",
        subscription: str = "",
        reason_contains: str = "",
        reason: str | None = None,
        records: Sequence[tuple[int, int]] | None = None,
        key: bytes | None = None,
        max_records: int = 0,
        records_per_s_max: int = 0,
        dry_run: bool = False,
        discard: bool = False,
        unsettled_in: str = "",
        destination: tuple[str, str] | None = None,
        kept_by: str = "",
    ) -> pb.Operation:
        """Starts an operation that returns each dead letter, once, to its source subscription.

        Args:
            topic, subscription, key: Select dead letters by source or key. All filters must match.
            reason, reason_contains: Select by the exact reason, or by a part of it.
            records: Selects 1 to 1,000 (partition, offset) pairs of the dead-letter topic.
            max_records, records_per_s_max: Limit the number and the rate. 0 means no limit.
            dry_run, discard: Whether to only count them, in `steps_done`, or to delete them.
            unsettled_in: Selects the unsettled records of this queue of the dead-letter topic.
            destination: A (topic, queue subscription) pair to use instead of the sources.
            kept_by: Selects the dead letters that stay in this queue subscription of the topic.
        """
        if records is not None and not records:
            raise ValueError("records is empty; pass None to select all dead letters")
        request = pb.RedriveRequest(
            dead_letter_topic=dead_letter_topic,
            source_topic=topic,
            source_subscription=subscription,
            reason_contains=reason_contains,
            key=key,
            max_records=max_records,
            records_per_s_max=records_per_s_max,
            dry_run=dry_run,
            discard=discard,
            subscription=unsettled_in,
            kept_by=kept_by,
        )
        if destination is not None:
            request.destination_topic, request.destination_subscription = destination
        if records is not None or reason is not None:
            request.dead_letter_topic = ""
            request.selection.CopyFrom(
                pb.RedriveSelection(
                    dead_letter_topic=dead_letter_topic,
                    records=[pb.PartitionOffset(partition=p, offset=o) for p, o in records or ()],
                    reason=reason,
                )
            )
        return await self._start_redrive(request)

    async def _start_redrive(self, request: pb.RedriveRequest) -> pb.Operation:
        try:
            return (await self._call(methods.REDRIVE, request)).operation
        except PermissionDenied as error:
            is_move = request.subscription or request.destination_topic
            if not (request.source_topic or request.dry_run or request.discard or is_move):
                hint = "a redrive that names its source topic needs `admin` only on both topics"
                raise PermissionDenied(f"{error.message}; {hint}") from None
            raise

    async def summarize_dead_letters(
        self,
        dead_letter_topic: str,
        *,
        max_records: int = 200_000,
        page_token: str = "",
        list_letters: bool = False,
        kept_by: str = "",
    ) -> pb.SummarizeDeadLettersResponse:
        """Counts dead letters by reason and origin, largest group first.

        It reads pages until it has seen `max_records` records. If the topic has more, the result
        has a `next_page_token`. Dead letters that the topic's queue has settled are left out. With
        `list_letters`, the result also has the position of each dead letter. With `kept_by`, it
        counts the dead letters that stay in that queue subscription of the topic.
        """
        request = pb.SummarizeDeadLettersRequest(
            dead_letter_topic=dead_letter_topic,
            page_token=page_token,
            list_letters=list_letters,
            kept_by=kept_by,
        )
        pages: list[pb.SummarizeDeadLettersResponse] = []
        while True:
            pages.append(await self._call(methods.SUMMARIZE_DEAD_LETTERS, request))
            request.page_token = pages[-1].next_page_token
            max_records -= sum(part.scanned_records for part in pages[-1].scanned)
            if not request.page_token or max_records <= 0:
                return merged_summary(pages)

    async def trace(
        self,
        topic: str,
        partition: int | None = None,
        offset: int | None = None,
        *,
        key: bytes | None = None,
        dedup_id: str | None = None,
        subscription: str = "",
        max_matches: int = 5,
        max_records: int = 1_000_000,
        page_token: str = "",
    ) -> pb.TraceRecordResponse:
        """Reports where a record is and what each subscription has done with it.

        Give `partition` and `offset`, or `key`, or `dedup_id`. A search reads the newest records of
        each partition first, until it has `max_matches` (at most 20) or has read `max_records`.
        `scanned` says how far it looked, and `next_page_token` continues it.
        """
        if [offset, key, dedup_id].count(None) != 2:
            raise ValueError("give exactly one of offset, key and dedup_id")
        if not 1 <= max_matches <= _MATCHES_MAX:
            raise ValueError(f"max_matches is 1 to {_MATCHES_MAX}, not {max_matches}")
        request = pb.TraceRecordRequest(
            topic=topic,
            partition=partition,
            offset=offset,
            key=key,
            dedup_id=dedup_id,
            subscription=subscription,
            page_size=max_matches,
            page_token=page_token,
        )
        pages: list[pb.TraceRecordResponse] = []
        while True:
            pages.append(await self._call(methods.TRACE_RECORD, request))
            request.page_token = pages[-1].next_page_token
            request.page_size -= len(pages[-1].traces)
            max_records -= sum(part.scanned_records for part in pages[-1].scanned)
            if not request.page_token or not request.page_size or max_records <= 0:
                return merged_trace(pages)

    async def get_statistics(self, *topics: str, max_items: int = 100) -> pb.GetStatisticsResponse:
        """Returns node counters and the backlog of the given topics, or of all. Cheap to poll."""
        request = pb.GetStatisticsRequest(topics=topics, max_items=max_items)
        return await self._call(methods.GET_STATISTICS, request)

    async def get_statistics_history(
        self,
        topic: str = "",
        subscription: str = "",
        *,
        node_id: int = 0,
        range_ms: Duration = 3_600_000,
        timestamp_ms: int = 0,
    ) -> pb.GetStatisticsHistoryResponse:
        """Returns past rates, latencies and backlogs of the cluster, or of one of its parts.
        The range ends at `timestamp_ms`, or now if that is 0."""
        request = pb.GetStatisticsHistoryRequest(
            topic=topic,
            subscription=subscription,
            node_id=node_id,
            range_ms=milliseconds("range_ms", range_ms),
            end_ms=timestamp_ms,
        )
        return await self._call(methods.GET_STATISTICS_HISTORY, request)

    async def commit(
        self,
        topic: str,
        subscription: str,
        positions: Mapping[int, int],
        *,
        metadata: str = "",
    ) -> None:
        """Stores the positions of a stream subscription, as `Reader.commit` does.

        `positions` maps each partition to the next offset to read.
        """
        route = await self._connection.topic(topic, timeout_s=self._timeout_s)
        await offsets.commit(
            self._connection,
            topic,
            subscription,
            positions,
            topic_id=route.topic_id,
            metadata=metadata,
            timeout_s=self._timeout_s,
        )

    async def positions(
        self, topic: str, subscription: str, partitions: Sequence[int] = ()
    ) -> dict[int, messaging_pb2.PartitionPosition]:
        """Returns a stream subscription's committed positions, for all or the given partitions.

        In each result, `position` is the next offset to read, and `end_offset` the partition's end.
        """
        return await offsets.get_positions(
            self._connection, topic, subscription, partitions, timeout_s=self._timeout_s
        )

    # -------------------------------------------------------------------------------- transactions

    async def list_transactions(
        self, *, prefix: str = "", older_than_ms: Duration = 0, include_idle: bool = False
    ) -> transactions_pb2.ListTransactionsResponse:
        """Lists the unfinished transactions, and with `include_idle` all transactional ids.

        `prefix` selects transactional ids. The list is incomplete if the result has
        `unavailable_coordinators`."""
        request = transactions_pb2.ListTransactionsRequest(
            prefix=prefix,
            older_than_ms=milliseconds("older_than_ms", older_than_ms),
            include_idle=include_idle,
        )
        merged = transactions_pb2.ListTransactionsResponse()
        async for page in self._pages(methods.LIST_TRANSACTIONS, request):
            merged.transactions.extend(page.transactions)
            merged.unavailable_coordinators = max(
                merged.unavailable_coordinators, page.unavailable_coordinators
            )
        return merged

    async def describe_transaction(
        self,
        transaction_id: str | None = None,
        *,
        transactional_id: str | None = None,
        namespace: str = "default",
    ) -> transactions_pb2.TransactionInfo:
        """Describes an unfinished transaction, or the latest one of a transactional id, with its
        partitions. Raises NotFound."""
        request = transactions_pb2.DescribeTransactionRequest(
            **_transaction_target(transaction_id, transactional_id), namespace=namespace
        )
        return (await self._call(methods.DESCRIBE_TRANSACTION, request)).transaction

    async def abort_transaction(
        self,
        transaction_id: str | None = None,
        *,
        transactional_id: str | None = None,
        namespace: str = "default",
    ) -> transactions_pb2.TransactionInfo:
        """Aborts an open transaction, given its own id or its transactional id.

        Raises NotFound, or FailedPrecondition if the transaction has committed.
        """
        request = transactions_pb2.AbortTransactionRequest(
            **_transaction_target(transaction_id, transactional_id), namespace=namespace
        )
        return (await self._call(methods.ABORT_TRANSACTION, request)).transaction

    # --------------------------------------------------------------------------------- connections

    async def list_connections(
        self, /, *, most_held_first: bool = False, limit: int = 0, **filters: str | int
    ) -> connections_pb2.ListConnectionsResponse:
        """Lists the connections of clients on all nodes, at most `limit` unless that is 0.

        `filters` are fields of ConnectionFilter, for example address="10.0.0.7". The result's
        `unlisted_nodes` names the nodes whose connections are missing.
        """
        wanted = config_message(connections_pb2.ConnectionFilter, filters)
        request = connections_pb2.ListConnectionsRequest(
            filter=wanted, most_held_first=most_held_first
        )
        return await self._merged(methods.LIST_CONNECTIONS, request, "connections", limit)

    async def list_consumers(
        self, /, *, limit: int = 0, **filters: str | int
    ) -> connections_pb2.ListConsumersResponse:
        """Lists consumers with their connections. The arguments are as for `list_connections`."""
        wanted = config_message(connections_pb2.ConnectionFilter, filters)
        request = connections_pb2.ListConsumersRequest(filter=wanted)
        return await self._merged(methods.LIST_CONSUMERS, request, "consumers", limit)

    async def describe_connection(
        self, connection_id: str
    ) -> connections_pb2.DescribeConnectionResponse:
        """Returns a connection with its channels and consumers. Raises NotFound."""
        request = connections_pb2.DescribeConnectionRequest(connection_id=connection_id)
        return await self._call(methods.DESCRIBE_CONNECTION, request)

    async def close_connection(
        self, connection_id: str, *, reason: str = ""
    ) -> connections_pb2.ConnectionInfo:
        """Disconnects a client, whose held messages go to other consumers, and returns the
        connection as it was. Raises NotFound."""
        request = connections_pb2.CloseConnectionRequest(connection_id=connection_id, reason=reason)
        return (await self._call(methods.CLOSE_CONNECTION, request)).connection

    async def _merged[
        P: _PageRequest,
        L: (connections_pb2.ListConnectionsResponse, connections_pb2.ListConsumersResponse),
    ](self, method: Method[P, L], request: P, field: str, limit: int) -> L:
        """Joins the items in `field` of all pages, and names each unlisted node once."""
        if limit < 0:
            raise ValueError(f"limit is {limit}, but must not be negative")
        request.page_size = min(limit or PAGE_SIZE, PAGE_SIZE)
        merged = await self._call(method, request)
        items = getattr(merged, field)
        while merged.next_page_token and not 0 < limit <= len(items):
            request.page_token = merged.next_page_token
            request.page_size = min(limit - len(items), PAGE_SIZE) if limit else PAGE_SIZE
            page = await self._call(method, request)
            items.extend(getattr(page, field))
            known = {node.node_id for node in merged.unlisted_nodes}
            merged.unlisted_nodes.extend(n for n in page.unlisted_nodes if n.node_id not in known)
            merged.next_page_token = page.next_page_token
        return merged

    # ------------------------------------------------------------------------------------- cluster

    async def get_cluster(self) -> pb.GetClusterResponse:
        """Returns the cluster's nodes with their versions and health, its features and limits."""
        return await self._call(methods.GET_CLUSTER, pb.GetClusterRequest())

    async def add_node(self, node_id: int, peer_endpoint: str) -> pb.Operation:
        """Starts adding a node, which must be running and waiting to join at `peer_endpoint`."""
        request = pb.AddNodeRequest(node_id=node_id, peer_endpoint=peer_endpoint)
        return (await self._call(methods.ADD_NODE, request)).operation

    async def drain_node(self, node_id: int, *, cancel: bool = False) -> pb.Operation:
        """Starts moving all replicas off a node. With `cancel`, returns the node to service."""
        request = pb.DrainNodeRequest(node_id=node_id, cancel=cancel)
        return (await self._call(methods.DRAIN_NODE, request)).operation

    async def remove_node(self, node_id: int, *, force: bool = False) -> pb.Operation:
        """Starts removing a drained or dead node from the cluster.

        `force` removes any node, even if partitions are permanently lost with it.
        """
        request = pb.RemoveNodeRequest(node_id=node_id, force=force)
        return (await self._call(methods.REMOVE_NODE, request)).operation

    async def move_replica(
        self, topic: str, partition: int, *, from_node_id: int, to_node_id: int
    ) -> pb.Operation:
        """Starts moving a partition's replica from one node to another."""
        request = pb.MoveReplicaRequest(
            topic=topic, partition=partition, from_node_id=from_node_id, to_node_id=to_node_id
        )
        return (await self._call(methods.MOVE_REPLICA, request)).operation

    async def transfer_leader(
        self, topic: str, partition: int, *, to_node_id: int | None = None
    ) -> errors_pb2.Leader:
        """Transfers the leadership of a partition, and returns the new leader.

        The default target is the most up-to-date replica. The topic "" stands for the controller.
        """
        request = pb.TransferLeaderRequest(topic=topic, partition=partition, to_node_id=to_node_id)
        return (await self._call(methods.TRANSFER_LEADER, request)).leader

    async def recover_partition(
        self, topic: str, partition: int = 0, *, lost_node_ids: Sequence[int] = ()
    ) -> errors_pb2.Leader:
        """Restarts a partition that has permanently lost its majority, and returns its leader.

        Records that only the lost nodes had are lost, even if they were acknowledged. Remove those
        nodes first, and never start them again. To recover the controller, pass "" as the topic and
        name the nodes in `lost_node_ids` instead.

        Raises:
            FailedPrecondition: The partition may still have a majority.
        """
        request = pb.RecoverPartitionRequest(
            topic=topic, partition=partition, lost_node_ids=lost_node_ids
        )
        return (await self._call(methods.RECOVER_PARTITION, request)).leader

    async def delete_set_aside(self, node_id: int) -> list[pb.SetAsideDirectory]:
        """Deletes the damaged data that a node has set aside, and returns the directories. It is
        refused while the controller or any partition has no leader."""
        request = pb.DeleteSetAsideRequest(node_id=node_id)
        return list((await self._call(methods.DELETE_SET_ASIDE, request)).deleted)

    async def own_remote_store(self) -> bool:
        """Makes this cluster the owner of its remote store, and returns False if it already was.
        After the grace period, it deletes the objects that only other copies of it need."""
        return (await self._call(methods.OWN_REMOTE_STORE, pb.OwnRemoteStoreRequest())).changed

    async def set_transfer_limit(self, bytes_per_s: int | None) -> None:
        """Limits the catch-ups and uploads of each node, including those that are running. 0 means
        no limit. With None, each node follows its `transfer_bytes_per_s` setting again."""
        request = pb.SetTransferLimitRequest(bytes_per_s=bytes_per_s)
        await self._call(methods.SET_TRANSFER_LIMIT, request)

    async def get_operation(
        self, operation_id: str, *, known_version: int | None = None, wait_ms: Duration = 0
    ) -> pb.Operation:
        """Returns the current state of an operation.

        With `known_version`, it first waits up to `wait_ms`, at most 60,000, for a newer version.
        """
        wait_ms = milliseconds("wait_ms", wait_ms)
        request = pb.GetOperationRequest(
            operation_id=operation_id, known_version=known_version, wait_ms=wait_ms
        )
        return (await self._call(methods.GET_OPERATION, request, extra_ms=wait_ms)).operation

    async def watch_operation(self, operation_id: str) -> AsyncIterator[pb.Operation]:
        """Yields the operation now and after each change, until it ends.

        A failed operation raises nothing, so compare the last `state` with `OperationState`.
        """
        last: pb.Operation | None = None
        while True:
            version = None if last is None else last.version
            operation = await self.get_operation(operation_id, known_version=version, wait_ms=5_000)
            if operation != last:  # without a leader of the controller only `progress` changes
                yield operation
            if operation.state not in (
                pb.OPERATION_STATE_RUNNING,
                pb.OPERATION_STATE_UNSPECIFIED,
            ):
                return
            last = operation

    async def cancel_operation(self, operation_id: str) -> pb.Operation:
        """Cancels a redrive, a drain or a node's removal. Completed steps are not undone."""
        request = pb.CancelOperationRequest(operation_id=operation_id)
        return (await self._call(methods.CANCEL_OPERATION, request)).operation

    async def list_operations(self, *, running_only: bool = False) -> list[pb.Operation]:
        """Returns the running and recently finished operations, newest first."""
        request = pb.ListOperationsRequest(running_only=running_only)
        pages = self._pages(methods.LIST_OPERATIONS, request)
        return [found async for page in pages for found in page.operations]

    async def list_events(
        self, /, *, limit: int | None = None, **filters: str | int
    ) -> list[events_pb2.Event]:
        """Returns the events that removed data or changed its limits, newest first.

        `filters` are fields of ListEventsRequest, such as `operation`, `since_ms`, and at most one
        of `queue`, `topic` and `exchange`.
        """
        if len([name for name in ("queue", "topic", "exchange") if filters.get(name)]) > 1:
            raise ValueError("give at most one of queue, topic and exchange")
        request = config_message(events_pb2.ListEventsRequest, filters)
        return await self._listed(methods.LIST_EVENTS, request, lambda page: page.events, limit)


def _transaction_target(transaction_id: str | None, transactional_id: str | None) -> dict[str, str]:
    if transaction_id is not None and transactional_id is None:
        return {"transaction_id": transaction_id}
    if transactional_id is not None and transaction_id is None:
        return {"transactional_id": transactional_id}
    raise ValueError("give either a transaction_id or a transactional_id")
