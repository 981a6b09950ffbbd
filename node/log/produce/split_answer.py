"""Builds the response to a produce request that was split into several batches.

A *share* lists the indexes that the records of one batch have in the request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

from node.v1 import wire_pb2 as wire

Answer = Callable[[wire.ProduceResponse], None]

# These are the protobuf tags of ProduceResponse.results and ProduceResult.offset.
_RESULTS_TAG = 7 << 3 | 2
_OFFSET_TAG = 2 << 3
_BYTES = [bytes((number,)) for number in range(256)]


class SplitAnswer:
    """Combines the responses to the batches of one request.

    `indexes` lists, for each batch, the positions of its records in the request. `answer` is called
    when all batches are answered, and `finished` when all are released.
    """

    def __init__(
        self,
        indexes: Sequence[Sequence[int]],
        *,
        request_id: int,
        answer: Answer,
        finished: Callable[[], None],
    ) -> None:
        self._indexes = indexes
        self._request_id = request_id
        self._answer = answer
        self._finished = finished
        self._responses: dict[int, wire.ProduceResponse] = {}
        self._unfinished = len(indexes)

    def answered(self, number: int, response: wire.ProduceResponse) -> None:
        """Records the response to the batch at this index of `indexes`."""
        self._responses[number] = response
        if len(self._responses) == len(self._indexes):
            responses = [self._responses[number] for number in range(len(self._indexes))]
            self._answer(combined_answer(self._indexes, responses, self._request_id))

    def finished(self) -> None:
        """Records that one batch has been released."""
        self._unfinished -= 1
        if not self._unfinished:
            self._finished()


def combined_answer(
    shares: Sequence[Sequence[int]], responses: Sequence[wire.ProduceResponse], request_id: int
) -> wire.ProduceResponse:
    """Returns a response with one result per record. If all batches have failed, it has a single
    error instead: preferably one with an unknown outcome, and then one that is not retriable."""
    # The partition of the request's first record stands for the whole request.
    first = next(
        response for response, indexes in zip(responses, shares, strict=True) if indexes[0] == 0
    )
    if all(response.HasField("error") for response in responses):
        combined = wire.ProduceResponse()
        errors = (response.error for response in responses)
        worst = min(errors, key=lambda error: (error.outcome_known, error.retriable))
        combined.error.CopyFrom(worst)
    else:
        combined = _with_results(shares, responses)
        combined.base_offset = combined.results[0].offset
        combined.append_time_ms = combined.results[0].append_time_ms
        combined.duplicate = all(response.duplicate for response in responses)
    combined.request_id = request_id
    combined.partition = first.partition
    combined.record_count = sum(map(len, shares))
    last = responses[-1]
    if last.HasField("leader") and all(r.partition == first.partition for r in responses):
        combined.leader.CopyFrom(last.leader)
    return combined


def _with_results(
    shares: Sequence[Sequence[int]], responses: Sequence[wire.ProduceResponse]
) -> wire.ProduceResponse:
    """Returns a response whose results are in the order of the request's records."""
    if all(response.results for response in responses) and _are_consecutive(shares):
        joined = wire.ProduceResponse()
        for response in responses:
            joined.MergeFrom(response)
        for field in ("duplicate", "leader"):
            joined.ClearField(field)
        return joined
    in_order = [b""] * sum(map(len, shares))
    for response, indexes in zip(responses, shares, strict=True):
        for request_index, result in zip(
            indexes, _encoded_results(response, len(indexes)), strict=True
        ):
            in_order[request_index] = result
    return wire.ProduceResponse.FromString(b"".join(in_order))


def _are_consecutive(shares: Sequence[Sequence[int]]) -> bool:
    """Returns whether the shares follow each other in the request. Each one's indexes ascend."""
    return all(before[-1] < after[0] for before, after in pairwise(shares))


def _encoded_results(response: wire.ProduceResponse, count: int) -> list[bytes]:
    """Returns the result of each record as an encoded field of a ProduceResponse.

    Building messages for 100,000 results would block the event loop for 0.4 s, ten times as long.
    """
    if response.results:
        return [_encoded(result) for result in response.results]
    if response.HasField("error"):
        failed = wire.ProduceResult(partition=response.partition, error=response.error)
        return [_encoded(failed)] * count
    common_fields = wire.ProduceResult(
        partition=response.partition,
        append_time_ms=response.append_time_ms,
        duplicate=response.duplicate,
    ).SerializeToString()
    encoded: list[bytes] = []
    offset = response.base_offset
    end = response.base_offset + count
    while offset < end:
        # A varint begins with its lowest seven bits, so 128 consecutive results differ in one byte:
        #   results tag, length, offset tag | low byte | rest of the varint, common fields
        high, low = divmod(offset, 128)
        varint_rest = wire.ProduceResult(offset=high).SerializeToString()[1:]  # without its tag
        tail = varint_rest + common_fields
        head = bytes((_RESULTS_TAG, 2 + len(tail), _OFFSET_TAG))
        low_bytes = _BYTES[128:] if high else _BYTES[:128]  # The top bit means that more follow.
        encoded += [head + byte + tail for byte in low_bytes[low : low + end - offset]]
        offset = (high + 1) * 128
    return encoded


def _encoded(result: wire.ProduceResult) -> bytes:
    return wire.ProduceResponse(results=[result]).SerializeToString()
