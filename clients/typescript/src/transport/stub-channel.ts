import { type ChannelInterface, connectivityState, type Deadline, Metadata, status as Code } from "@grpc/grpc-js";
import { QuorumqError } from "../errors.js";
import { fromStatus, messageOf } from "../failures.js";
import { TIMER_MS_MAX } from "../options.js";
import { ignore } from "../waiting.js";
import type { Cluster } from "./cluster.js";

type Call = ReturnType<ChannelInterface["createCall"]>;
type Listener = Parameters<Call["start"]>[1];

const CONNECT_TIMEOUT_MS = 10_000;

/** A channel for the stubs of grpc-js, which sends each call over the client's connection to a reachable node. */
export class StubChannel implements ChannelInterface {
  constructor(private readonly cluster: Cluster) {}

  createCall(path: string, deadline: Deadline): Call {
    return new RoutedCall(this.cluster, path, Number(deadline));
  }

  close(): void {
    // The connections belong to the client, and other stubs may use them.
  }

  getTarget(): string {
    return this.cluster.nodes.map(({ endpoint }) => endpoint).join(",");
  }

  /** A call connects by itself, so a stub never has to wait for the channel. */
  getConnectivityState(): connectivityState {
    return this.cluster.isClosed ? connectivityState.SHUTDOWN : connectivityState.READY;
  }

  watchConnectivityState(current: connectivityState, deadline: Deadline, callback: (error?: Error) => void): void {
    const hasChanged = () => this.getConnectivityState() !== current;
    const waitMs = hasChanged() ? 0 : Math.min(Math.max(0, Number(deadline) - Date.now()), TIMER_MS_MAX);
    const report = () => callback(hasChanged() ? undefined : new Error("the state did not change before the deadline"));
    void this.cluster.pause(waitMs).then(report);
  }

  getChannelzRef(): never {
    throw new TypeError("the channel of a client is not registered with channelz");
  }
}

/** Holds back what a stub does until a node is connected, and then passes it on. The call is never repeated. */
class RoutedCall implements Call {
  readonly #cancelled = new AbortController();
  readonly #pending: ((call: Call) => void)[] = [];
  #cancellation: { code: Code; details: string } | undefined;
  #call: Call | undefined;

  constructor(
    private readonly cluster: Cluster,
    private readonly path: string,
    private readonly deadline: number,
  ) {}

  start(metadata: Metadata, listener: Listener): void {
    // The client's sockets do not keep the process alive.
    const keepAlive = setInterval(ignore, TIMER_MS_MAX);
    const finish: Listener["onReceiveStatus"] = (status) => {
      clearInterval(keepAlive);
      listener.onReceiveStatus(status);
    };
    this.#connect(metadata, listener, finish).catch((error: unknown) => {
      const { code, details } = this.#cancellation ?? { code: this.#codeOf(error), details: messageOf(error) };
      finish({ code, details, metadata: new Metadata() });
    });
  }

  sendMessageWithContext(...message: Parameters<Call["sendMessageWithContext"]>): void {
    this.#forward((call) => call.sendMessageWithContext(...message));
  }

  startRead(): void {
    this.#forward((call) => call.startRead());
  }

  halfClose(): void {
    this.#forward((call) => call.halfClose());
  }

  cancelWithStatus(code: Code, details: string): void {
    this.#cancellation ??= { code, details };
    this.#cancelled.abort();
    this.#call?.cancelWithStatus(code, details);
  }

  getPeer(): string {
    return this.#call?.getPeer() ?? "unknown";
  }

  getAuthContext(): ReturnType<Call["getAuthContext"]> {
    return this.#call?.getAuthContext() ?? null;
  }

  getCallNumber(): number {
    return this.#call?.getCallNumber() ?? -1;
  }

  setCredentials(): void {
    throw new TypeError("the channel of a client has that client's credentials");
  }

  #forward(action: (call: Call) => void): void {
    if (this.#call) action(this.#call);
    else this.#pending.push(action);
  }

  async #connect(metadata: Metadata, listener: Listener, finish: Listener["onReceiveStatus"]): Promise<void> {
    const { signal } = this.#cancelled;
    const timeoutMs = Math.max(1, Math.min(Math.ceil(this.deadline - Date.now()), CONNECT_TIMEOUT_MS));
    const node = await this.cluster.retry((connected) => Promise.resolve(connected), { timeoutMs, signal });
    signal.throwIfAborted();
    const call = node.createCall(this.path, this.deadline);
    call.start(node.identify(metadata.clone()), {
      onReceiveMetadata: (received) => listener.onReceiveMetadata(received),
      onReceiveMessage: (message) => listener.onReceiveMessage(message),
      onReceiveStatus: (status) => {
        // The next call then avoids a node that is shutting down.
        if (status.code === Code.UNAVAILABLE) node.failed(fromStatus(status, false));
        finish(status);
      },
    });
    this.#call = call;
    for (const action of this.#pending.splice(0)) action(call);
  }

  #codeOf(error: unknown): Code {
    if (error instanceof QuorumqError && error.reason === "UNAUTHENTICATED") return Code.UNAUTHENTICATED;
    return Date.now() >= this.deadline ? Code.DEADLINE_EXCEEDED : Code.UNAVAILABLE;
  }
}
