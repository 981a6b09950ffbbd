import {
  create,
  type DescMessage,
  type DescMethod,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { type ChannelInterface, type Metadata, status as Code } from "@grpc/grpc-js";
import { Deque } from "../deque.js";
import type { QuorumqError } from "../errors.js";
import { failure, fromStatus, messageOf } from "../failures.js";
import { asBuffer } from "../records/bytes.js";

/** Serialises a message. */
export function encode<T extends DescMessage>(schema: T, message: MessageInitShape<T>): Uint8Array {
  return toBinary(schema, create(schema, message));
}

/** Describes a call and receives its responses. */
export interface StreamOptions<T extends DescMessage> {
  method: DescMethod;
  response: T;
  timeoutMs?: number;
  /** Is called before the first message. */
  onAccepted?: () => void;
  onMessage: (message: MessageShape<T>) => void;
  /** Is called once, asynchronously, and is the last callback. The error is absent after the status OK. */
  onEnd: (error: QuorumqError | undefined) => void;
}

/**
 * One gRPC call of any kind. It uses the channel's call interface, because the Node.js streams of generated clients
 * read 16 messages ahead whatever their size.
 */
export class Stream<T extends DescMessage = DescMessage> {
  /** Whether the node has begun to respond. If not, a failed call has certainly dropped no response. */
  hasResponse = false;
  readonly #call: ReturnType<ChannelInterface["createCall"]>;
  readonly #outgoing = new Deque<Uint8Array | "end">();
  #isWriting = false;
  #reading: "active" | "pausing" | "paused" = "active";
  #isAccepted = false;
  #hasEnded = false;

  constructor(
    channel: ChannelInterface,
    metadata: Metadata,
    private readonly options: StreamOptions<T>,
  ) {
    const { method, timeoutMs = Infinity } = options;
    const path = `/${method.parent.typeName}/${method.name}`;
    const isStream = method.methodKind !== "unary";
    this.#call = channel.createCall(path, Date.now() + timeoutMs, undefined, null, undefined);
    this.#call.start(metadata, {
      onReceiveMetadata: () => (this.hasResponse = true),
      onReceiveMessage: (message: Buffer) => this.#receive(message),
      onReceiveStatus: (status) => this.#finish(status.code === Code.OK ? undefined : fromStatus(status, isStream)),
    });
    this.#call.startRead();
  }

  write(message: Uint8Array): void {
    this.#outgoing.push(message);
    this.#writeNext();
  }

  /** Tells the node that no more requests follow. */
  end(): void {
    this.#outgoing.push("end");
    this.#writeNext();
  }

  /** Stops reading after the current message, so that flow control holds the node back. */
  pause(): void {
    if (this.#reading === "active") this.#reading = "pausing";
  }

  resume(): void {
    if (this.#reading === "paused" && !this.#hasEnded) this.#call.startRead();
    this.#reading = "active";
  }

  /** Ends the call with `error`. No further message is delivered. */
  cancel(error: QuorumqError): void {
    if (this.#hasEnded) return;
    this.#finish(error);
    this.#call.cancelWithStatus(Code.CANCELLED, "cancelled by the client");
  }

  /** grpc-js accepts one outstanding write per call. */
  #writeNext(): void {
    const message = this.#isWriting || this.#hasEnded ? undefined : this.#outgoing.shift();
    if (message === undefined) return;
    this.#isWriting = true;
    if (message === "end") {
      this.#call.halfClose();
      return;
    }
    const callback = () => {
      this.#isWriting = false;
      this.#writeNext();
    };
    this.#call.sendMessageWithContext({ callback }, asBuffer(message));
  }

  #receive(bytes: Buffer): void {
    if (this.#hasEnded) return;
    let message: MessageShape<T>;
    try {
      message = fromBinary(this.options.response, bytes);
    } catch (error) {
      this.cancel(failure("INTERNAL", `cannot decode a response: ${messageOf(error)}`, { outcomeKnown: false }));
      return;
    }
    if (!this.#isAccepted) this.options.onAccepted?.();
    this.#isAccepted = true;
    this.options.onMessage(message);
    this.#readNext();
  }

  #readNext(): void {
    if (this.#reading === "pausing") this.#reading = "paused";
    else if (!this.#hasEnded) this.#call.startRead();
  }

  #finish(error: QuorumqError | undefined): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.#outgoing.drain();
    queueMicrotask(() => this.options.onEnd(error));
  }
}
