"""Lists the accepted differences, which docs/protocols/kafka.md explains to users.

For each scenario and label, the pair holds Kafka's answer and then quorumq's.
"""

DIFFERENCES: dict[str, dict[str, tuple[object, object]]] = {
    # Kafka reports an internal error for data that it cannot decompress.
    "produce_errors": dict.fromkeys(
        ("unknown codec", "not gzip", "damaged gzip"), ("UNKNOWN", "INVALID_RECORD")
    ),
    "lenient_produces": {"time in the year 2100": ("INVALID_TIMESTAMP", "stored")},
    # quorumq remembers 64 batches of a producer, and Kafka remembers five.
    "sequences": {"repeat of the sixth last": ("OUT_OF_ORDER_SEQUENCE_NUMBER", 4)},
    # The protocol lets a broker decline to open a fetch session.
    "fetches": {"new session": (("NONE", True), ("NONE", False))},
    "append_times": {"LogAppendTime": ("NONE", "INVALID_CONFIG")},
    "compacted_topics": {"delete records": (("POLICY_VIOLATION", -1), ("NONE", 1))},
    "topic_creation": {
        "longest name": ("NONE", "INVALID_TOPIC"),
        # This names the topic `b` in the namespace `a`.
        "name 'a/b'": ("INVALID_TOPIC", "NONE"),
    },
}
