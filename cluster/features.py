"""Lists the machine versions that replay or a rolling upgrade must tell apart.

The machine version fixes the meaning of every logged command. The catalog and the partitions share
one numbering, and a cluster activates a version once all its members support it. Until then, older
nodes may be unable to decode a feature's commands, or may apply them differently. Old logs are
replayed under the version that wrote them, so the version of an entry never changes.
"""

from typing import Final

# The oldest and the newest version that this software can apply.
MACHINE_VERSION_MIN: Final = 1
MACHINE_VERSION: Final = 31

# The oldest version that this software serves, and the release that introduced it. Older data is
# raised to it first. Rolling upgrades and mirrors work only from this version on.
SERVED_VERSION_MIN: Final = 30
SERVED_RELEASE_MIN: Final = "0.9.0"

QUEUES: Final = 2  # Queue subscriptions, and the commands that describe and redrive them.
STREAM_OWNERS: Final = 2

FAILED_ATTEMPTS: Final = 3  # Rows keep the reasons for failed attempts.
LETTERS_ACROSS_BATCHES: Final = 3  # One row of dead letters can span several batches.
RECOVERED_REPORTS: Final = 3  # The catalog accepts a group's reports after a forced recovery.

RECOVERY_FENCING: Final = 4  # A forced recovery invalidates leases and generations.

SUSPECTS: Final = 5  # Records of a lost consumer are isolated before they count as failed.
RECORD_DEADLINES: Final = 5  # A lease can be extended for some of its records.
FINAL_DEAD_LETTERS: Final = 5  # A dead letter is never delivered again for lack of space.
DROP_COUNTS: Final = 5

RESTORE: Final = 6  # Hidden topics, and the commands that restore a backup into them.

PROTOCOLS: Final = 7  # Catalog objects, and `protocol_data` in records.
LEASE_OPTIONS: Final = 7  # Delivery times, late acknowledgements, immediate expiry and purges.

COMPACTION: Final = 8
GROWTH: Final = 8  # Partitions can be added to a topic.
GROUPS: Final = 8  # Consumer groups and their commits.
SELF_FENCING: Final = 8  # The sequence rules of Kafka producers.

ROUTING: Final = 9  # Exchanges and bindings.
DECLARED_QUEUES: Final = 9  # Evictions, consumer counts, and purges that spare leases.

ROUTED_LETTERS: Final = 10  # Dead letters carry their origin on every path.
SHARED_DEDUP: Final = 10  # Records with dedup ids share one entry.
RECLAIM: Final = 10  # An extension can take back a record whose lease has expired.
PULL_SESSIONS: Final = 10
INHERITED_USE: Final = 10  # A new partition inherits the exclusive consumer of its queue.
MANY_CAPTURES: Final = 10  # A node keeps hundreds of backup captures open.


MANY_GROUPS: Final = 11  # Stream subscriptions have limits of their own.
TIME_CORRECTION: Final = 11  # The wall time of a partition or the catalog can be set back.
QUEUE_IDLE_MARKS: Final = 11  # A partition knows since when its queues have been unused.
WORKERS: Final = 11  # A node can consist of several members.

TRANSACTIONS: Final = 12

REDIS_STREAMS: Final = 13  # Entry ids, deleted entries, and consumers that never expire.


INTERRUPTED_DELIVERIES: Final = 16  # The releases of a stopping node are no failed attempts.
UNDONE_ENTRIES: Final = 16  # An abort frees the entry ids and idempotent ids that it had used.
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

MQTT: Final = 22  # The sessions, subscriptions, wills and mappings of MQTT.

MQTT_HUBS: Final = 23  # A session can have megabytes of filters, and read many retained names.
EVENT_LOG: Final = 23  # The catalog records what removed data or changed its limits.
ACCOUNTS: Final = 23  # Subscriptions count what becomes of their records.
DRAINED_HISTORY: Final = 23  # A drained message keeps its dedup id and its dead-letter source.
ARRIVALS: Final = 23  # Promotions and drains check what they would lose, repeat or leave stuck.
CLASSIFIED_GROUPS: Final = 23  # A Redis group keeps its counters while entries wait in rows.
CONFINED_COPIES: Final = 23  # What a mirror or a restore copies affects only the copy.
SESSION_USERS: Final = 23  # The catalog knows the user of an MQTT session, and limits their number.

PARKED_APPENDS: Final = 24  # One entry appends to many instances, which can stay parked.
STREAM_QUEUES: Final = 24  # A named queue can be a topic that consumers read from any offset.
PARKED_CREATIONS: Final = 24  # New and imported instances are stored without being loaded.

DEAD_LETTER_OUTCOMES: Final = 25  # Dead letters wait for, and are counted by, their destinations.
STORED_DECLARATIONS: Final = 25  # A queue keeps its type and arguments as they were declared.
DENIED_SOURCES: Final = 25  # A topic remembers the denied resources that have fed it.
FORMER_QUEUES: Final = 25  # A topic that outlives its queue stays under that queue's policies.

FORMER_PASSWORDS: Final = 26  # A user keeps the verifiers of its last passwords.
BATCH_REFERENCES: Final = 26  # Instances refer to large batches in their group's log.
VIRTUAL_HOSTS: Final = 26  # A namespace can limit its queues, and a user can have notes.

IGNORED_SETTINGS: Final = 27  # The event log names a setting without effect once per resource.
DERIVED_RECOVERIES: Final = 27  # The catalog learns of its own forced recovery from its log.
OWED_LETTERS: Final = 27  # A queue records where its waiting dead letters have yet to arrive.
SHARED_EXPIRIES: Final = 27  # A row of a queue has only the earliest expiry of its records.
REFUSED_ROWS: Final = 27  # A mirror does not follow a move for which its cluster lacks the space.

DATES_AHEAD: Final = 28  # Records are dated by a forward jump that the cluster still ignores.
SNS: Final = 28  # A binding can outlive its queue, and exchanges and bindings can be changed.
KAFKA_BATCHES: Final = 28  # A Kafka batch is stored as it arrived.

CONSENT: Final = 30  # A purge ends where its preview has, and a move can empty a single queue.
TRANSACTION_INPUTS: Final = 30  # A coordinator knows where its transaction consumes records.
UNSEEN_RECORDS: Final = 30  # A queue that counts every delivery can have suspects too.
RECORD_MOVES: Final = 30  # A redrive can take a queue's waiting records, and replace a body.
KEPT_LETTERS: Final = 30  # A queue keeps the dead letters that have nowhere to go.
KEY_HASHES: Final = 30  # A topic names the hash of its keys, and a change raises its epoch.
GROUPED_LETTERS: Final = 30  # A routed dead letter without a key goes to its group's partition.
LINKED_REQUEUES: Final = 30  # Leaders take requeues on a link, and count the leases on their way.
DELIVERY_CONTROLS: Final = 30  # A queue can be paused, and its deliveries limited to a rate.
PROTECTION: Final = 30  # The catalog refuses to delete a protected topic or subscription.
ATOMIC_ENTRIES: Final = 30  # One entry of a shared group can commit a whole transaction.
EXEMPT_GROUPS_TOPIC: Final = 30  # The partitions of Kafka groups may exceed the limits.
LONG_TIMES: Final = 30  # Leaders accept a TTL or a delay above a year from protocol adapters.
LABELLED_LISTENERS: Final = 30  # The listeners of a node are stored with its `cluster_label`.
REPLACED_PASSWORDS: Final = 30  # Replacing one SCRAM verifier of a user removes the other.
KEPT_COPIES: Final = 30  # No limit deletes a copy that a mirror of another broker has set aside.
COUNTED_ENTRIES: Final = 30  # A Redis trim does not count the records that a redrive has hidden.
BATCH_IDS: Final = 30  # The catalog applies a batch that has an id only once.
CLOSED_TOPICS: Final = 30  # No record enters a queue between the check of `if_empty` and its end.

SCATTERED_REMOVALS: Final = 31  # Any number of records can leave from the middle of a queue.
REFUSED_TRANSFERS: Final = 31  # A partition without disk space can refuse a redrive's records.
SINGLE_EXPIRIES: Final = 31  # Retention can remove a single record that is unsettled or the last.
UNDO_LOGS: Final = 31  # A forced promotion can undo recent acknowledgements.
DELETED_LETTERS: Final = 31  # DeleteRecords also removes the dead letters that wait for a target.
REMNANTS: Final = 31  # A deletion can leave a queue's dead letters behind under another name.
STREAM_FAILURES: Final = 31  # A stream subscription can retry, skip and dead-letter, and pause.
