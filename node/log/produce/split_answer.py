"""The answer to a request that became several batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise

from node.v1 import wire_pb2 as wire

Answer = Callable[[wire.ProduceResponse], None]

# How ProduceResponse.results and ProduceResult.offset begin on the wire.
_RESULTS_TAG, _OFFSET_TAG = 7 << 3 | 2, 2 << 3
_BYTES = [bytes((number,)) for number in range(256)]


def results_of(response: wire.ProduceResponse, count: int) -> list[wire.ProduceResult]:
    """The same for each of the `count` records."""
    if response.results:
        return list(response.results)
    if response.HasField("error"):
        return [wire.ProduceResult(partition=response.partition, error=response.error)] * count
    return [
        wire.ProduceResult(
            partition=response.partition,
            offset=response.base_offset + place,
            append_time_ms=response.append_time_ms,
            duplicate=response.duplicate,
        )
        for place in range(count)
    ]


class SplitAnswer:
    """Makes one answer, with results, of those to all batches that were one request. `places`:
    where the records of each batch stood in the request. `answer` is called when all are answered,
    `finished` when nothing of any is kept any more."""

    def __init__(
        self,
        places: Sequence[Sequence[int]],
        *,
        request_id: int,
        answer: Answer,
        finished: Callable[[], None],
    ) -> None:
        self._places = places
        self._request_id = request_id
        self._answer = answer
        self._finished = finished
        self._responses: dict[int, wire.ProduceResponse] = {}
        self._unfinished = len(places)

    def answered(self, number: int, response: wire.ProduceResponse) -> None:
        """The batch with this number, counted from 0."""
        self._responses[number] = response
        if len(self._responses) == len(self._places):
            responses = [self._responses[number] for number in range(len(self._places))]
            self._answer(combined_answer(self._places, responses, self._request_id))

    def finished(self) -> None:
        """One more of the batches is."""
        self._unfinished -= 1
        if not self._unfinished:
            self._finished()


def combined_answer(
    shares: Sequence[Sequence[int]], responses: Sequence[wire.ProduceResponse], request_id: int
) -> wire.ProduceResponse:
    """One result for each record. When nothing at all was stored, the answer is one error, the
    one that promises least."""
    first = next(r for r, places in zip(responses, shares, strict=True) if not places[0])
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
    """In the order of the request."""
    if all(response.results for response in responses) and _are_consecutive(shares):
        joined = wire.ProduceResponse()
        for response in responses:
            joined.MergeFrom(response)
        for field in ("duplicate", "leader"):
            joined.ClearField(field)
        return joined
    in_order = [b""] * sum(map(len, shares))
    for response, places in zip(responses, shares, strict=True):
        for place, result in zip(places, _encoded_results(response, len(places)), strict=True):
            in_order[place] = result
    return wire.ProduceResponse.FromString(b"".join(in_order))


def _are_consecutive(shares: Sequence[Sequence[int]]) -> bool:
    """Returns whether the shares follow each other in the request. Each one's places ascend."""
    return all(before[-1] < after[0] for before, after in pairwise(shares))


def _encoded_results(response: wire.ProduceResponse, count: int) -> list[bytes]:
    """What `results_of` tells, each as it stands in an encoded ProduceResponse. To make a message
    of each of 100,000 results takes 0.4 s, in which the node does nothing else; this takes a
    tenth."""
    if response.results:
        return [_encoded(result) for result in response.results]
    if response.HasField("error"):
        return [_encoded(results_of(response, 1)[0])] * count
    rest = wire.ProduceResult(
        partition=response.partition,
        append_time_ms=response.append_time_ms,
        duplicate=response.duplicate,
    ).SerializeToString()
    found: list[bytes] = []
    at, end = response.base_offset, response.base_offset + count
    while at < end:
        # An offset has seven bits a byte, the lowest first, and the eighth says that more follow.
        # So 128 results differ in one byte.
        high, low = divmod(at, 128)
        tail = wire.ProduceResult(offset=high).SerializeToString()[1:] + rest
        head = bytes((_RESULTS_TAG, 2 + len(tail), _OFFSET_TAG))
        low_bytes = _BYTES[128:] if high else _BYTES[:128]
        found += [head + byte + tail for byte in low_bytes[low : low + end - at]]
        at = (high + 1) * 128
    return found


def _encoded(result: wire.ProduceResult) -> bytes:
    return wire.ProduceResponse(results=[result]).SerializeToString()
