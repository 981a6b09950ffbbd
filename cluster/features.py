"""Lists the machine version from which each feature is available.

The machine version fixes the meaning of every logged command. The catalog and the partitions share
one numbering, and a cluster activates a version once all its members support it. Until then, older
nodes may be unable to decode a feature's commands, or may apply them differently. Old logs are
replayed under the version that wrote them, so no entry of this table ever changes.
"""

from typing import Final

# The oldest and the newest version that this software can apply.
MACHINE_VERSION_MIN: Final = 1
MACHINE_VERSION: Final = 28

# The oldest version that this software serves, and the release that introduced it. Older data is
# raised to it first. Rolling upgrades and mirrors work only from this version on.
SERVED_VERSION_MIN: Final = 26
SERVED_RELEASE_MIN: Final = "0.5.0"
INTERMEDIATE_RELEASE: Final = "0.6.0"  # Older clusters can reach it by a rolling upgrade.

QUEUES: Final = 2  # Queue subscriptions, and the commands that describe and redrive them.
STREAM_OWNERS: Final = 2

EXPIRY: Final = 3  # Dead letters for expired records, and subscriptions that expire when idle.
FAILED_ATTEMPTS: Final = 3  # Rows keep the reasons for failed attempts.
LETTERS_ACROSS_BATCHES: Final = 3  # One row of dead letters can span several batches.
RECOVERED_REPORTS: Final = 3  # The catalog accepts a group's reports after a forced recovery.

RECOVERY_FENCING: Final = 4  # A forced recovery invalidates leases and generations.

SECURITY: Final = 5  # Users, tokens, ACL entries and quotas.
PROMOTION: Final = 5  # Delayed records share rows until they are due.
SUSPECTS: Final = 5  # Records of a lost consumer are isolated before they count as failed.
RECORD_DEADLINES: Final = 5  # A lease can be extended for some of its records.
FINAL_DEAD_LETTERS: Final = 5  # A dead letter is never delivered again for lack of space.
DROP_COUNTS: Final = 5

RESTORE: Final = 6  # Hidden topics, and the commands that restore a backup into them.

PROTOCOLS: Final = 7  # Catalog objects, and `protocol_data` in records.
ACCESS_KEYS: Final = 7
LEASE_OPTIONS: Final = 7  # Delivery times, late acknowledgements, immediate expiry and purges.

COMPACTION: Final = 8
GROWTH: Final = 8  # Partitions can be added to a topic.
GROUPS: Final = 8  # Consumer groups and their commits.
SELF_FENCING: Final = 8  # The sequence rules of Kafka producers.

ROUTING: Final = 9  # Exchanges and bindings.
DECLARED_QUEUES: Final = 9  # Evictions, consumer counts, and purges that spare leases.
TRANSIENT_QUEUES: Final = 9

ROUTED_LETTERS: Final = 10  # Dead letters carry their origin on every path.
SHARED_DEDUP: Final = 10  # Records with dedup ids share one entry.
RECLAIM: Final = 10  # An extension can take back a record whose lease has expired.
PULL_SESSIONS: Final = 10
INHERITED_USE: Final = 10  # A new partition inherits the exclusive consumer of its queue.
CLAIMS: Final = 10  # Partition leaders serve `claim` and `release`.
REMOTE_DISCARD: Final = 10  # Any node can purge or delete a transient queue.
MANY_CAPTURES: Final = 10  # A node keeps hundreds of backup captures open.

IMPORTED_PASSWORDS: Final = 11  # A user can have a password hash from RabbitMQ.
PLUGIN_EXCHANGES: Final = 11  # Delayed and consistent-hash exchanges.

MANY_GROUPS: Final = 11  # Stream subscriptions have limits of their own.
IDLE_MARKS: Final = 11  # The catalog records since when a subscription has been unused.
KAFKA_SECURITY: Final = 11  # The ACL actions of Kafka's bindings, and single SCRAM credentials.
KAFKA_CONFIGS: Final = 11  # A topic's settings include its configs as Kafka clients gave them.
PENDING_REPLICATION: Final = 11  # Topics get their replicas when the cluster has grown.
TIME_CORRECTION: Final = 11  # The wall time of a partition or the catalog can be set back.
QUEUE_IDLE_MARKS: Final = 11  # A partition knows since when its queues have been unused.
WORKERS: Final = 11  # A node can consist of several members.
LEASE_RESERVES: Final = 11  # A new leader sends a session's missed leases only against credit.

TRANSACTIONS: Final = 12

REDIS_STREAMS: Final = 13  # Entry ids, deleted entries, and consumers that never expire.

SELECTORS: Final = 14  # A consumer or a subscription can have an SQL-92 selector.
MESSAGE_GROUPS: Final = 14  # The records of a key stay with one consumer.
KEPT_BACKLOG: Final = 14  # The time limit of a topic can spare the backlog of its queues.
SCHEDULES: Final = 14  # The catalog holds schedules of recurring delivery.

PENDING_SCHEDULES: Final = 15  # A schedule can wait for the transaction that creates it.

INTERRUPTED_DELIVERIES: Final = 16  # The releases of a stopping node are no failed attempts.
ACTIVEMQ_CRON: Final = 16  # A cron expression can combine its day fields as ActiveMQ does.
PREPARED_COPIES: Final = 16  # A transient queue reserves room for a transaction before its commit.
HELD_SCHEDULES: Final = 16  # A commit that only creates schedules waits for a backup's hold.
UNDONE_ENTRIES: Final = 16  # An abort frees the entry ids and idempotent ids that it had used.
ACKED_BY_ALL: Final = 16  # A deletion with ACKED also spares what stream subscriptions need.
SALVAGED_REPLICAS: Final = 16  # Replacing a replica on its node; skipping forgotten ids.

POLICIES: Final = 17  # The catalog holds policies, which all leaders apply.
DELAYED_TOPICS: Final = 17  # A delayed message of a JMS topic waits as a record.
GRANT_TERMS: Final = 17  # Leases with a priority or an expiry, and reads, can follow an append.
MANY_QUEUES: Final = 17  # A topic can have more queue subscriptions.
CROWDED_PRODUCERS: Final = 17  # A full table forgets the producers that have been idle longest.
KEY_EXPIRY: Final = 17  # A Redis stream can have a deadline.

SHARED_GROUPS: Final = 18  # Many topics can share a Raft group.

MIRRORS: Final = 19  # Read-only topics follow another cluster or broker.

TIERING: Final = 20  # Old records can move to a remote store.

GROUP_COORDINATORS: Final = 21  # Internal partitions hold the members of Kafka groups.
COMMITTED_EPOCHS: Final = 21  # A group's offset keeps the leader epoch that was committed with it.
SHARE_GROUPS: Final = 21  # Kafka's share groups and group configs.
DENY_ENTRIES: Final = 21  # An ACL entry can deny, and can name all users.
APPEND_TIMESTAMPS: Final = 21  # A topic can give its records their append time as timestamp.

MQTT: Final = 22  # The sessions, subscriptions, wills and mappings of MQTT.

MQTT_HUBS: Final = 23  # A session can have megabytes of filters, and read many retained names.
SPARE_PACKET_IDS: Final = 23  # A session's record gets another packet id if its own is in use.
MAPPING_HASHES: Final = 23  # An MQTT mapping can choose partitions as Kafka does.
EVENT_LOG: Final = 23  # The catalog records what removed data or changed its limits.
ACCOUNTS: Final = 23  # Subscriptions count what becomes of their records.
DRAINED_HISTORY: Final = 23  # A drained message keeps its dedup id and its dead-letter source.
ARRIVALS: Final = 23  # Promotions and drains check what they would lose, repeat or leave stuck.
CLASSIFIED_GROUPS: Final = 23  # A Redis group keeps its counters while entries wait in rows.
CONFINED_COPIES: Final = 23  # What a mirror or a restore copies affects only the copy.
SESSION_USERS: Final = 23  # The catalog knows the user of an MQTT session, and limits their number.
AUTHORS: Final = 23  # A share group's dead-letter topic depends on the rights of whoever set it.
REMOTE_OWNERS: Final = 23  # The catalog tells the owner of the remote store from its copies.
REDRIVE_ROOM: Final = 23  # A redrive asks how much a queue can take without discarding.
PARKED_BACKLOGS: Final = 23  # A shared group knows the backlogs of its parked instances.

PARKED_APPENDS: Final = 24  # One entry appends to many instances, which can stay parked.
STREAM_QUEUES: Final = 24  # A named queue can be a topic that consumers read from any offset.
PARKED_CREATIONS: Final = 24  # New and imported instances are stored without being loaded.
HIDDEN_FILTERS: Final = 24  # No node returns to a release without format 6 of the data folder.

DEAD_LETTER_OUTCOMES: Final = 25  # Dead letters wait for, and are counted by, their destinations.
STORED_DECLARATIONS: Final = 25  # A queue keeps its type and arguments as they were declared.
DENIED_SOURCES: Final = 25  # A topic remembers the denied resources that have fed it.
POLICY_QUEUE_TYPES: Final = 25  # A policy matches the types of queues as in RabbitMQ.
FORMER_QUEUES: Final = 25  # A topic that outlives its queue stays under that queue's policies.
BARE_LETTERS: Final = 26  # A share group's dead letter can omit the record, and is not redriven.

FORMER_PASSWORDS: Final = 26  # A user keeps the verifiers of its last passwords.
BATCH_REFERENCES: Final = 26  # Instances refer to large batches in their group's log.
VIRTUAL_HOSTS: Final = 26  # A namespace can limit its queues, and a user can have notes.
GIVEN_PREFIXES: Final = 26  # An ACL entry on `PREFIX**` matches names as clients gave them.

IGNORED_SETTINGS: Final = 27  # The event log names a setting without effect once per resource.
DERIVED_RECOVERIES: Final = 27  # The catalog learns of its own forced recovery from its log.
OWED_LETTERS: Final = 27  # A queue records where its waiting dead letters have yet to arrive.
SHARED_EXPIRIES: Final = 27  # A row of a queue has only the earliest expiry of its records.
REFUSED_ROWS: Final = 27  # A mirror does not follow a move for which its cluster lacks the space.

DATES_AHEAD: Final = 28  # Records are dated by a forward jump that the cluster still ignores.
