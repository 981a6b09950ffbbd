"""Every reason has its documented class and flags, and only safe calls are repeated."""

import re

import grpc

from node.local_node import free_ports
from quorumq.errors import BY_REASON
from quorumq.v1.errors_pb2 import Error, Reason
from tests.languages.interceptor import Abort
from tests.languages.steps import fails
from tests.tidy.source import ROOT

CLASS_OF = {
    reason: kind
    for kind, reasons in re.findall(
        r"^\| `(\w+)` \| (`[A-Z_]+`.*) \|$",
        (ROOT / "docs/clients/libraries.md").read_text(),
        re.MULTILINE,
    )
    for reason in re.findall(r"`(\w+)`", reasons)
}
SENT_BY_NODES = [name.removeprefix("REASON_") for name in Reason.keys()[1:]]


def fail_calls(interceptor, method, code, error=None, *, times=10**9):
    """Returns a list that counts the attempts."""
    attempts = []

    def hook(request):
        attempts.append(request)
        if len(attempts) <= times:
            raise Abort(code, error)

    interceptor.on_request[method] = hook
    return attempts


async def test_every_reason_has_its_class_and_flags(intercepted, interceptor):
    for reason in SENT_BY_NODES:
        reference = BY_REASON[reason]
        flags = {"retriable": reference.retriable, "outcome_known": reference.outcome_known}
        error = Error(reason=f"REASON_{reason}", message="injected 語", **flags)
        fail_calls(interceptor, "DeleteTopic", reference.code, error)
        # A deadline that passes during an attempt hides the node's error, so slow runs repeat.
        for timeout_ms in (100, 1_000, 5_000):
            await intercepted.connect()
            try:
                with fails(CLASS_OF[reason], reason, **flags) as caught:
                    await intercepted.admin("delete_topic", timeout_ms=timeout_ms)
                break
            except AssertionError:
                if timeout_ms == 5_000:
                    raise
        assert "injected 語" in caught.value.fields["message"]


async def test_an_unknown_reason_keeps_its_number_and_flags(intercepted, interceptor):
    error = Error(reason=999, message="from the future", outcome_known=True, retry_after_ms=7)
    fail_calls(interceptor, "DeleteTopic", grpc.StatusCode.FAILED_PRECONDITION, error)
    with fails("Error", "REASON_999", retriable=False, outcome_known=True, retry_after_ms=7):
        await intercepted.admin("delete_topic")


async def test_a_rejected_change_is_repeated(intercepted, interceptor):
    await intercepted.create_topic()
    error = Error(reason="REASON_THROTTLED", retriable=True, outcome_known=True, retry_after_ms=10)
    attempts = fail_calls(interceptor, "DeleteTopic", grpc.StatusCode.ABORTED, error, times=7)
    await intercepted.admin("delete_topic")
    assert len(attempts) == 8


async def test_after_a_lost_connection_only_safe_calls_are_repeated(intercepted, interceptor):
    await intercepted.create_topic()
    await intercepted.subscribe()
    attempts = fail_calls(interceptor, "DescribeTopic", grpc.StatusCode.UNAVAILABLE, times=2)
    await intercepted.admin("describe_topic")
    assert len(attempts) == 3
    attempts = fail_calls(interceptor, "Purge", grpc.StatusCode.UNAVAILABLE, times=1)
    with fails("OutcomeUnknown", "CONNECTION_LOST", outcome_known=False):
        await intercepted.admin("purge", subscription="workers")
    assert len(attempts) == 1


async def test_a_call_without_a_reply_times_out(intercepted, interceptor):
    await intercepted.create_topic()
    interceptor.unanswered.add("DeleteTopic")
    with fails("OutcomeUnknown", "TIMEOUT", outcome_known=False):
        await intercepted.admin("delete_topic", timeout_ms=500)


async def test_an_address_without_a_node_is_unreachable(library):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with fails("Unavailable", retriable=True, outcome_known=True) as caught:
        await library.connect(servers=address, timeout_ms=300)
    assert address in caught.value.fields["message"]
    await library.connect(servers=f"{address}, {library.servers}")
    for malformed in ("no-port", "host:port"):
        with fails("Argument"):
            await library.connect(servers=malformed)
