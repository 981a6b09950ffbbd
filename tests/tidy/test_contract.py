"""The public contract keeps its promises: documented, safe numbers, error table, vectors."""

import json
import re
import zlib
from collections.abc import Iterator

import grpc

from node.delivery.queue.session.consume_session import SETTLES_MAX
from node.delivery.queue.session.settlement_plan import RANGES_MAX, SETTLEMENTS_MAX
from node.store.metadata.topics import subscription_settings, topic_settings
from quorumq.v1 import admin_pb2 as pb
from tests.tidy.source import ROOT

PROTO = ROOT / "proto/quorumq/v1"
FIELD = re.compile(
    r"^\s*(?P<label>optional |repeated )?(?P<type>map<[^>]+>|[A-Za-z][\w.]*) (?P<name>\w+) = \d+"
)
ENUM_VALUE = re.compile(r"^\s*(?P<name>[A-Z][A-Z0-9_]+) = \d+;")
REASON = re.compile(
    r"^(?P<code>[A-Z_]+), (not )?retriable, outcome (known|unknown)\. .+\bDo: .+", re.DOTALL
)


def commented(text: str) -> Iterator[tuple[str, str]]:
    """(line, the comment just above it) of each field, enum value and definition."""
    comment: list[str] = []
    for line in text.splitlines():
        stripped = line.strip()
        if stripped.startswith("//"):
            comment.append(stripped.removeprefix("//").strip())
            continue
        defines = re.match(r"^\s*(message|enum|service|rpc|oneof) ", line)
        if defines or FIELD.match(line) or ENUM_VALUE.match(line):
            yield stripped, " ".join(comment)
        comment = []


def undocumented(text: str) -> list[str]:
    return [line for line, comment in commented(text) if not comment]


def wrong_numbers(text: str) -> list[str]:
    """`_ms` is int64 everywhere and nothing else is signed: negative offsets have no meaning."""
    wrong = []
    for line in text.splitlines():
        field = FIELD.match(line)
        if field is None or line.strip().startswith(("option ", "syntax ")):
            continue
        is_ms = field["name"].endswith(("_ms", "_ms_max"))
        if is_ms != (field["type"] in ("int64", "sint64", "sfixed64", "int32", "sint32")):
            wrong.append(line.strip())
    return wrong


def reasons() -> list[tuple[str, str]]:
    text = (PROTO / "errors.proto").read_text()
    values = ((ENUM_VALUE.match(line), comment) for line, comment in commented(text))
    return [(value["name"], comment) for value, comment in values if value]


def test_every_field_is_documented() -> None:
    for path in sorted(PROTO.glob("*.proto")):
        assert undocumented(path.read_text()) == [], path.name


def test_every_proto_has_a_go_package_that_can_be_imported() -> None:
    """A path without a dot in its first part belongs to Go's standard library."""
    for path in sorted((ROOT / "proto").rglob("*.proto")):
        folder = path.parent.relative_to(ROOT / "proto").as_posix()
        package = f"quorumq.io/proto/{folder};{folder.replace('/', '')}"
        assert f'\noption go_package = "{package}";\n' in path.read_text(), path.name


def test_every_ms_is_int64_and_nothing_else_is_signed() -> None:
    for path in sorted(PROTO.glob("*.proto")):
        # RabbitMQ's policies may have negative priorities, and so may their earlier versions.
        signed = ["int32 priority = 5;"] * 2 if path.name == "policies.proto" else []
        assert wrong_numbers(path.read_text()) == signed, path.name


def test_every_reason_tells_its_code_and_what_to_do() -> None:
    codes = {code.name for code in grpc.StatusCode}
    assert len(reasons()) > 30
    for name, comment in reasons():
        row = REASON.match(comment)
        assert row, f"{name}: {comment}"
        assert row["code"] in codes, name


def test_aborted_means_certainly_not_done() -> None:
    """And what is certainly not done and may be repeated has no other code."""
    for name, comment in reasons():
        is_aborted = comment.startswith("ABORTED")
        assert is_aborted == (", retriable, outcome known." in comment), name


def test_the_limits_of_settling_are_those_of_nodes() -> None:
    text = (PROTO / "messaging.proto").read_text()
    told = set(re.findall(r"// 1 to ([\d,]+), with at most ([\d,]+) ranges", text))
    assert told == {(f"{SETTLEMENTS_MAX:,}", f"{RANGES_MAX:,}")}
    assert f"with {SETTLES_MAX} unanswered" in text


def numbers_told(message: str, pattern: str) -> Iterator[tuple[str, int]]:
    """Of each field of a message of admin.proto, the number that its comment tells after a word."""
    text = (PROTO / "admin.proto").read_text()
    (body,) = re.findall(rf"^message {message} \{{\n(.*?)^\}}", text, re.DOTALL | re.MULTILINE)
    for line, comment in commented(body):
        field, told = FIELD.match(line), re.search(rf"{pattern} ([\d,]+)", comment)
        if field and told:
            yield field["name"], int(told[1].replace(",", ""))


def test_topics_have_the_limits_and_defaults_that_the_contract_tells() -> None:
    def is_refused(name: str, value: int) -> bool:
        config = pb.TopicConfig(**{name: value})
        wrong = topic_settings.violations(config, feature_level_max=1)
        return f"config.{name}" in dict(wrong)

    defaults = topic_settings.with_defaults(pb.TopicConfig(replication_factor=3))
    told = dict(numbers_told("TopicConfig", "Default"))
    assert len(told) > 5
    assert {name: getattr(defaults, name) for name in told} == told
    for pattern, beyond in ((r"[\w,]+ to", 1), ("at least", -1)):
        limits = dict(numbers_told("TopicConfig", pattern))
        assert len(limits) > 1
        for name, limit in limits.items():
            assert not is_refused(name, limit), name
            assert is_refused(name, limit + beyond), name


def test_subscriptions_have_the_defaults_that_the_contract_tells() -> None:
    told = dict(numbers_told("SubscriptionConfig", "Default"))
    assert len(told) > 4
    hold = {
        field.name: value
        for kind in (pb.SUBSCRIPTION_KIND_STREAM, pb.SUBSCRIPTION_KIND_QUEUE)
        for field, value in subscription_settings.with_defaults(kind, b"").ListFields()
        if field.name != "kind"
    }
    assert {name: told[name] for name in hold} == hold
    assert {value for name, value in told.items() if name not in hold} <= {0}


def test_the_partitioner_vectors_follow_the_rule() -> None:
    vectors = json.loads((PROTO / "partitioner.json").read_text())["vectors"]
    assert {"", "00"} <= {vector["key_hex"] for vector in vectors}
    for vector in vectors:
        crc = zlib.crc32(bytes.fromhex(vector["key_hex"]))
        slots = vector["partitions"] * 64
        slot = crc % slots
        expected = (crc, slots, slot, slot % vector["partitions"])
        given = (vector["crc32"], vector["hash_slots"], vector["slot"], vector["partition"])
        assert given == expected, vector


def test_the_service_config_repeats_what_is_certainly_not_done_or_does_no_harm() -> None:
    """gRPC libraries make UNAVAILABLE by themselves, also when a connection breaks behind a request
    that was carried out."""
    config = json.loads((PROTO / "service_config.json").read_text())
    everything, harmless = config["methodConfig"]
    names = ("Messaging", "Admin", "Security", "Routing", "Transaction", "Schedule", "Policy")
    services = {f"quorumq.v1.{name}Service" for name in (*names, "Mirror", "Mqtt")}
    assert {name["service"] for name in everything["name"]} == services
    assert all("method" not in name for name in everything["name"])
    assert everything["retryPolicy"]["retryableStatusCodes"] == ["ABORTED"]
    changing = {"Produce", "ProduceStream", "OpenProducer", "Consume", "Pull", "Ack"}
    for name in harmless["name"]:
        looks = name["method"].startswith(("Get", "List", "Describe"))
        assert looks or name["method"] in ("Read", "Commit"), name
        assert name["method"] not in changing
    assert harmless["retryPolicy"]["retryableStatusCodes"] == ["ABORTED", "UNAVAILABLE"]
    # A node that is about to stop says so: callers then leave it before it goes.
    assert config["healthCheckConfig"]["serviceName"] in services


def test_the_contract_rules_can_fail() -> None:
    assert undocumented("// What.\nmessage M {\n  uint32 a = 1;\n}") == ["uint32 a = 1;"]
    assert undocumented("// What.\nenum E {\n  E_UNSPECIFIED = 0;\n}") == ["E_UNSPECIFIED = 0;"]
    assert wrong_numbers("  uint64 wait_ms = 1;\n  int64 offset = 2;") == [
        "uint64 wait_ms = 1;",
        "int64 offset = 2;",
    ]
    assert REASON.match("ABORTED, retriable. Something.") is None
