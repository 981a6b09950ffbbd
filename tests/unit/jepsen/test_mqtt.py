"""The MQTT checker rejects each kind of wrong history and accepts its correct neighbours."""

import pytest

from jepsen.checkers.judge import judge
from tests.unit.history_model import ToldHistory


class MqttScript(ToldHistory):
    """Has the inboxes `a` and `b` at QoS 2, and `shared` at QoS 1."""

    def run(self, process, function, end="ok", **value):
        for kind in ("invoke", end):
            self.tell(process, kind, f"mqtt-{function}", value)

    def connect(self, process, client="c", *kinds, will=None, persistent=False, present=False):
        value = {"client": client, "will": will, "persistent": persistent, "present": present}
        for kind in kinds or ("invoke", "ok"):
            self.tell(process, kind, "mqtt-connect", value)

    def ping(self, process, *kinds):
        for kind in kinds or ("invoke", "ok"):
            self.tell(process, kind, "mqtt-ping", {})

    def publish(self, qos, *values, client="p", confirmed=None):
        end, confirmed = ("ok", values) if confirmed is None else ("info", confirmed)
        self.run(0, "publish", end, client=client, qos=qos, values=values, confirmed=confirmed)

    def deliver(self, *values, to=("a", "b", "shared")):
        for inbox in to:
            self.run(0, "deliver", inbox=inbox, values=values)

    def outcome(self, drain="ok"):
        """Ends the run and returns the kinds of anomalies, or the verdict if there are none."""
        self.tell(9, "invoke", "drain")
        self.tell(9, drain, "drain", {})
        findings = judge(self.events, "mqtt")
        return ",".join(sorted(findings.counts)) or findings.verdict


def script(without=""):
    """Begins with one of each operation that a valid run needs."""
    history = MqttScript()
    for inbox, qos in ("a", 2), ("b", 2), ("shared", 1):
        history.run(0, "subscribe", inbox=inbox, qos=qos)
    history.connect(100, "rival", will=None if without == "will" else -5)
    if without != "will":
        history.deliver(-5)
    if without != "ping":
        history.ping(100)
    for qos in 1, 2:
        if without != f"QoS {qos}":
            history.publish(qos, -qos, client="first")
            history.deliver(-qos)
    return history


@pytest.fixture
def history():
    return script()


@pytest.mark.parametrize("without", ["will", "ping", "QoS 1", "QoS 2"])
def test_a_run_that_skipped_a_part_proves_nothing(without):
    assert script(without).outcome() == "unknown"


def test_losses_are_judged_only_after_a_drain(history):
    history.publish(1, 1)
    assert history.outcome(drain="info") == "unknown"


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(("confirmed", "expected"), [(None, "lost"), ([2], "lost"), ([], "valid")])
def test_each_confirmed_message_must_reach_each_inbox(history, qos, confirmed, expected):
    history.publish(qos, 1, 2, confirmed=confirmed)
    history.deliver(1)
    history.deliver(2, to=["a", "b"])
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("qos", "inbox", "expected"),
    [(2, "a", "duplicated"), (1, "a", "valid"), (2, "shared", "valid")],
)
@pytest.mark.parametrize("confirmed", [None, []])
def test_only_qos_2_forbids_a_repeat(history, confirmed, qos, inbox, expected):
    history.publish(qos, 1, confirmed=confirmed)
    history.deliver(1)
    history.deliver(1, to=[inbox])
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("first", "expected"),
    [({}, "reordered"), ({"client": "other"}, "valid"), ({"confirmed": []}, "valid")],
)
def test_a_publishers_confirmed_messages_of_qos_2_keep_their_order(history, first, expected):
    history.publish(2, 1, **first)
    history.publish(2, 2)
    history.deliver(2, 1)
    assert history.outcome() == expected


def test_a_message_needs_a_sender(history):
    history.deliver(7, 7)
    assert history.outcome() == "unexpected"


@pytest.mark.parametrize(
    ("end", "times", "expected"),
    [("ok", 0, "lost"), ("ok", 1, "valid"), ("ok", 2, "duplicated"), ("info", 0, "valid")],
)
def test_the_will_of_an_accepted_connection_arrives_once(history, end, times, expected):
    history.connect(1, "c", "invoke", end, will=1)
    history.deliver(*[1] * times)
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("first", "present", "expected"),
    [("ok", False, "session-lost"), ("ok", True, "valid"), ("info", False, "valid")],
)
def test_a_persistent_session_stays(history, first, present, expected):
    history.connect(1, "c", "invoke", first, persistent=True)
    history.connect(2, persistent=True, present=present)
    assert history.outcome() == expected


@pytest.mark.parametrize(
    ("client", "answer", "expected"),
    [("c", "ok", "two-owners"), ("c", "info", "valid"), ("other", "ok", "valid")],
)
def test_a_connection_is_not_served_after_the_next_connack(history, client, answer, expected):
    history.connect(1)
    history.connect(2, client)
    history.ping(1, "invoke", answer)
    assert history.outcome() == expected


def test_an_answer_may_be_under_way_during_a_takeover(history):
    history.connect(1)
    history.ping(1, "invoke")
    history.connect(2)
    history.ping(1, "ok")
    history.ping(2)
    assert history.outcome() == "valid"


@pytest.mark.parametrize(
    ("pinged", "expected"), [([1], "valid"), ([2], "valid"), ([1, 2], "two-owners")]
)
def test_either_of_two_concurrent_connections_may_win(history, pinged, expected):
    history.connect(2, "c", "invoke")
    history.connect(1)
    history.connect(2, "c", "ok")
    for process in pinged:
        history.ping(process)
    assert history.outcome() == expected
