"""Lists the fixed limits that GetCluster reports. A node adds those that its settings decide."""

from __future__ import annotations

from cluster.controller import model
from node.base.records import ingest
from node.base.records.batches import SPLIT_RECORDS_MAX
from node.base.records.ingest import BYTES_LIMIT
from node.delivery.consumer_stream import WINDOW_RECORDS_MAX
from node.delivery.kafka_groups import model as groups
from node.delivery.queue.scheduling.key_order import KEY_GROUPS_MAX
from node.delivery.queue.session.consume_session import SETTLES_MAX
from node.delivery.queue.session.pull import RECORDS_MAX as PULLED_RECORDS_MAX
from node.delivery.queue.session.settlement_plan import RANGES_MAX, SETTLEMENTS_MAX
from node.delivery.subscriptions.consumers import RELEASES_MAX
from node.delivery.subscriptions.records import CANCELS_MAX
from node.partition import commands
from node.partition.coordinator import rows as transactions
from node.store.metadata.mirrors.model import MIRRORS_MAX, SET_ASIDE_TOPICS_MAX
from node.store.metadata.shared.model import SHARED_TOPICS_MAX
from node.store.metadata.topics import model as topic_model
from node.store.metadata.topics.subscription_settings import LEASED_RECORDS_MAX

# A "queue" is a queue subscription in one partition.
QUEUE_LIMITS = {
    "queues_per_partition_max": commands.QUEUES_MAX,
    "leased_records_per_queue_max": LEASED_RECORDS_MAX,
    "rows_per_queue_max": commands.QUEUE_ROWS_MAX,
    "keyed_records_ahead_per_queue_max": KEY_GROUPS_MAX,
    "sessions_per_queue_max": commands.SESSIONS_MAX,
    "pull_sessions_per_queue_max": commands.PULL_SESSIONS_MAX,
    "dead_letters_per_queue_max": commands.DEAD_LETTERS_MAX,
    "window_records_max": WINDOW_RECORDS_MAX,
    "records_per_pull_max": PULLED_RECORDS_MAX,
    "settle_inflight_max": SETTLES_MAX,
    "settlements_per_request_max": SETTLEMENTS_MAX,
    "settled_ranges_per_request_max": RANGES_MAX,
    "cancels_per_request_max": CANCELS_MAX,
    "releases_per_request_max": RELEASES_MAX,
}

LIMITS = {
    "request_bytes_max": ingest.REQUEST_BYTES_MAX,
    "record_bytes_max": BYTES_LIMIT,
    "batch_bytes_max": BYTES_LIMIT,
    "records_per_batch_max": ingest.RECORDS_MAX,
    "records_per_batch_with_delays_max": ingest.SCHEDULED_RECORDS_MAX,
    "records_per_batch_with_dedup_ids_max": ingest.RECORDS_MAX,
    "records_per_request_without_partition_max": SPLIT_RECORDS_MAX,
    "headers_per_record_max": ingest.HEADERS_MAX,
    "headers_per_batch_max": ingest.HEADERS_PER_BATCH_MAX,
    "topics_max": topic_model.TOPICS_MAX,
    "shared_topics_max": SHARED_TOPICS_MAX,
    "partitions_max": model.PARTITIONS_MAX,
    "partitions_per_topic_max": topic_model.PARTITIONS_PER_TOPIC_MAX,
    "growths_per_topic_max": topic_model.GROWTHS_MAX,
    "replicas_max": model.REPLICAS_MAX,
    "replication_factor_max": model.REPLICATION_FACTOR_MAX,
    "subscriptions_max": topic_model.SUBSCRIPTIONS_MAX,
    "subscriptions_per_topic_max": topic_model.QUEUES_PER_TOPIC_MAX,
    "streams_max": topic_model.STREAMS_MAX,
    "streams_per_topic_max": topic_model.STREAMS_PER_TOPIC_MAX,
    "named_producers_max": topic_model.NAMED_PRODUCERS_MAX,
    "consumer_groups_max": groups.GROUPS_MAX,
    "members_per_group_max": groups.GROUP_MEMBERS_MAX,
    "topics_per_group_max": groups.GROUP_TOPICS_MAX,
    "transaction_bytes_max": transactions.TRANSACTION_BYTES_MAX,
    "partitions_per_transaction_max": transactions.PARTICIPANTS_MAX,
    "steps_per_transaction_max": transactions.STEPS_MAX,
    "open_transactions_per_coordinator_max": transactions.UNFINISHED_MAX,
    "transactional_ids_per_coordinator_max": transactions.ROWS_MAX,
    "mirrors_max": MIRRORS_MAX,
    "set_aside_topics_per_mirror_max": SET_ASIDE_TOPICS_MAX,
    "nodes_max": model.MEMBERS_MAX,
    **QUEUE_LIMITS,
}
