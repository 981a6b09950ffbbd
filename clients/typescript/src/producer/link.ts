import type { QuorumqError } from "../errors.js";
import { amend, connectionLost } from "../failures.js";
import { MessagingService, type ProduceResponse } from "../gen/quorumq/v1/messaging_pb.js";
import { ProduceStreamResponseSchema } from "../gen/quorumq/v1/messaging_pb.js";
import type { Node } from "../transport/node.js";
import type { Stream } from "../transport/stream.js";

/** One ProduceStream. Every request gets exactly one result, so a late reply cannot be mistaken for a newer one. */
export class ProduceLink<Request> {
  readonly #stream: Stream<typeof ProduceStreamResponseSchema>;
  readonly #pending = new Map<bigint, Request>();
  #lastId = 0n;

  constructor(
    readonly node: Node,
    /** Whether it carries one request, and ends with the response. `onEnd` is then not called. */
    readonly isSingle: boolean,
    onResponse: (request: Request, response: ProduceResponse) => void,
    onEnd: (unanswered: Request[], error: QuorumqError) => void,
  ) {
    this.#stream = node.stream({
      method: MessagingService.method.produceStream,
      response: ProduceStreamResponseSchema,
      onMessage: ({ produced }) => {
        const request = produced && this.#pending.get(produced.requestId);
        if (!request) return;
        this.#pending.delete(produced.requestId);
        if (isSingle) this.cancel("its request was answered");
        onResponse(request, produced);
      },
      onEnd: (error = connectionLost(`${node.endpoint} ended the stream`)) => {
        if (isSingle && this.#pending.size === 0) return;
        // A node that ends a stream on purpose has stored nothing that it left unanswered. But grpc-js discards the
        // responses that arrive together with a failure, so that holds only for a stream that was refused outright.
        const outcomeKnown = error.outcomeKnown && !this.#stream.hasResponse;
        onEnd([...this.#pending.values()], amend(error, { outcomeKnown }));
      },
    });
  }

  send(request: Request, serialize: (requestId: bigint) => Uint8Array): void {
    this.#pending.set(++this.#lastId, request);
    this.#stream.write(serialize(this.#lastId));
  }

  cancel(reason: string): void {
    this.#stream.cancel(connectionLost(reason));
  }
}
