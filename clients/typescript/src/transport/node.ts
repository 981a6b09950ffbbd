import { setImmediate } from "node:timers/promises";
import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { Channel, type ChannelOptions, connectivityState, Metadata } from "@grpc/grpc-js";
import type { QuorumqError } from "../errors.js";
import { amend, connectionLost, expected, failure, isBare } from "../failures.js";
import { AdminService, type GetMetadataResponse } from "../gen/quorumq/v1/admin_pb.js";
import type { Logger } from "../options.js";
import { backoffMs, ignore, now, within } from "../waiting.js";
import type { Credentials } from "./credentials.js";
import { isLoopback } from "./settings.js";
import { Sockets } from "./sockets.js";
import { encode, Stream, type StreamOptions } from "./stream.js";

/** Callers try another node after this time, while the handshake continues. */
const CONNECT_WAIT_MS = 1500;
const HANDSHAKE_TIMEOUT_MS = 6000;
const PING_TIMEOUT_MS = 2000;
const SHUNNED_REASONS = ["CONNECTION_LOST", "TIMEOUT", "NODE_DRAINING", "WRONG_CLUSTER"];

const CHANNEL_OPTIONS: ChannelOptions = {
  "grpc.enable_retries": 0,
  "grpc.service_config_disable_resolution": 1,
  "grpc.enable_channelz": 0,
  "grpc.use_local_subchannel_pool": 1,
  "grpc.keepalive_time_ms": 20_000,
  "grpc.keepalive_timeout_ms": 10_000,
  "grpc.keepalive_permit_without_calls": 1,
  "grpc.max_receive_message_length": 65 * 1024 * 1024,
  "grpc-node.flow_control_window": 4 * 1024 * 1024,
};

/** What the nodes of one client share. */
export interface NodeContext {
  readonly credentials: Credentials;
  readonly logger: Logger;
  /** The cluster to which the client is pinned. It is empty until a node has reported one. */
  clusterId: string;
}

interface Connection {
  channel: Channel;
  sockets: Sockets;
  streams: Set<Pick<Stream, "cancel">>;
  isEstablished: boolean;
}

/**
 * One address of the cluster, with its gRPC channel and its recent failures. A channel that fails is replaced, which
 * resolves the host name again and leaves the back-off to this class.
 */
export class Node {
  /** The number of consecutive failures. */
  failures = 0;
  /** Other nodes are preferred until this time. */
  retryAt = 0;
  /** Why the latest attempt to connect failed, if it did. */
  connectError: QuorumqError | undefined;
  #connection: Connection | undefined;
  #handshake: Promise<void> | undefined;
  #isPinging = false;
  #isForeign = false;
  #closedBy: QuorumqError | undefined;

  constructor(
    readonly endpoint: string,
    private readonly context: NodeContext,
  ) {}

  /** Whether a call can start now. */
  get isReady(): boolean {
    const connection = this.#connection;
    return !!connection?.isEstablished && connection.channel.getConnectivityState(false) === connectivityState.READY;
  }

  /** Whether the node's back-off is over. */
  get isUsable(): boolean {
    return now() >= this.retryAt;
  }

  /** Makes the node ready. The outcome of a failure is always known, because no request of the caller was sent. */
  async connect(waitMs = CONNECT_WAIT_MS, signal?: AbortSignal): Promise<void> {
    if (this.#closedBy) throw this.#closedBy;
    const rejection = this.context.credentials.withhold(this.endpoint);
    if (rejection) throw rejection;
    if (this.isReady) return;
    this.#handshake ??= this.#shakeHands().finally(() => (this.#handshake = undefined));
    if (await within(Math.min(waitMs, CONNECT_WAIT_MS), this.#handshake, signal)) return;
    throw this.#unreachable("UNREACHABLE", `${this.endpoint} does not respond`);
  }

  /** Starts a call on the current connection. Throws if there is none. */
  stream<T extends DescMessage>(options: StreamOptions<T>): Stream<T> {
    const connection = this.#connected();
    const { credentials } = this.context;
    const header = credentials.header();
    const metadata = this.identify(new Metadata(), header);
    const onEnd = (error: QuorumqError | undefined) => {
      connection.streams.delete(stream);
      if (error?.reason === "WRONG_CLUSTER") this.#reportForeign(error.message);
      if (error?.reason === "UNAUTHENTICATED" && !isBare(error)) {
        error = credentials.rejected(this.endpoint, error, header, connection.sockets.clientCertificate);
        // While the client waits, its next attempt goes to another node, if there is one.
        if (error.retryAfterMs) this.avoid(2 * error.retryAfterMs);
        else if (error.retriable && !header)
          this.#disconnect(connection, connectionLost("the certificate was replaced"));
      }
      options.onEnd(error);
    };
    const onAccepted = () => credentials.accepted();
    const stream: Stream<T> = new Stream(connection.channel, metadata, { ...options, onAccepted, onEnd });
    connection.streams.add(stream);
    return stream;
  }

  /** Creates a call that a generated stub drives. Throws if there is no connection. */
  createCall(path: string, deadline: number): ReturnType<Channel["createCall"]> {
    return this.#connected().channel.createCall(path, deadline, undefined, null, undefined);
  }

  /** Adds the client's credentials and the id of its cluster to the metadata of a call. */
  identify(metadata: Metadata, header = this.context.credentials.header()): Metadata {
    if (header) metadata.set("authorization", header);
    if (this.context.clusterId) metadata.set("quorumq-cluster-id", this.context.clusterId);
    return metadata;
  }

  /** Makes one attempt at a unary call on the current connection. */
  unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    timeoutMs: number,
    signal?: AbortSignal,
  ): Promise<MessageShape<O>> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const bytes = encode(method.input, request);
      let response: MessageShape<O> | undefined;
      const abort = () => stream.cancel(connectionLost("the call was aborted"));
      const stream = this.stream({
        method,
        response: method.output,
        timeoutMs,
        onMessage: (message) => (response = message),
        onEnd: (error) => {
          signal?.removeEventListener("abort", abort);
          if (signal?.aborted) reject(signal.reason as Error);
          else if (response && !error) resolve(response);
          else reject(error ?? connectionLost(`${this.endpoint} sent no response`));
        },
      });
      signal?.addEventListener("abort", abort);
      stream.write(bytes);
      stream.end();
    });
  }

  /** Pins the client to the first cluster that it sees, and throws if `metadata` comes from another one. */
  checkCluster({ clusterId }: GetMetadataResponse): void {
    this.context.clusterId ||= clusterId;
    if (!clusterId || clusterId === this.context.clusterId) return;
    const message = `${this.endpoint} belongs to cluster ${clusterId}, not to ${this.context.clusterId}`;
    this.#reportForeign(message);
    throw failure("WRONG_CLUSTER", message, { retriable: true });
  }

  /**
   * Drops the connection if the node does not answer a cheap request. A paused process or a vanished host closes no
   * socket, and this tells it apart from a node that is holding a request until there is a leader.
   */
  async checkAlive(): Promise<void> {
    const connection = this.#connection;
    if (this.#isPinging || !connection?.isEstablished) return;
    this.#isPinging = true;
    const [startedAt, bytesRead] = [now(), connection.sockets.bytesRead];
    await this.unary(AdminService.method.getMetadata, {}, PING_TIMEOUT_MS).catch(ignore);
    await setImmediate();
    this.#isPinging = false;
    // A late timeout means that this process was blocked, and proves nothing about the node.
    const lateMs = now() - startedAt - PING_TIMEOUT_MS;
    if (Math.abs(lateMs) > PING_TIMEOUT_MS / 4 || connection.sockets.bytesRead !== bytesRead) return;
    this.#disconnect(connection, connectionLost(`${this.endpoint} stopped responding`));
    this.avoid(PING_TIMEOUT_MS);
  }

  succeeded(): void {
    this.failures = 0;
  }

  /** Backs off if `error` is a fault of this node, and returns whether it is. */
  failed(error: QuorumqError): boolean {
    if (SHUNNED_REASONS.includes(error.reason)) this.avoid();
    return SHUNNED_REASONS.includes(error.reason) || error === this.connectError;
  }

  /** Prefers other nodes for a while. Simultaneous failures count as one. */
  avoid(ms = 0): void {
    if (this.isUsable) this.retryAt = now() + backoffMs(++this.failures);
    this.retryAt = Math.max(this.retryAt, now() + ms);
  }

  /** Ends all calls with `error`, and refuses to connect again. */
  close(error: QuorumqError): void {
    this.#closedBy = error;
    if (this.#connection) this.#disconnect(this.#connection, amend(error, { outcomeKnown: false }));
  }

  /** Opens a channel, and verifies with a first call that a node of the right cluster is behind it. */
  async #shakeHands(): Promise<void> {
    const exposure = this.context.credentials.exposure(this.endpoint);
    if (exposure) throw this.#unreachable("TLS_MISMATCH", exposure);
    if (this.#connection) this.#disconnect(this.#connection, connectionLost(`${this.endpoint} closed the connection`));
    const sockets = new Sockets(this.endpoint, this.context.credentials);
    const options = { ...CHANNEL_OPTIONS, "grpc.enable_http_proxy": isLoopback(this.endpoint) ? 0 : 1 };
    const channel = new Channel(`dns:${this.endpoint}`, sockets, options);
    const connection: Connection = (this.#connection = { channel, sockets, streams: new Set(), isEstablished: false });
    try {
      this.checkCluster(await this.unary(AdminService.method.getMetadata, {}, HANDSHAKE_TIMEOUT_MS));
    } catch (caught) {
      const error = expected(caught);
      const tlsProblem = error.outcomeKnown || error.reason === "TIMEOUT" ? undefined : await sockets.diagnose();
      this.#disconnect(connection, error);
      if (this.#closedBy) throw this.#closedBy;
      if (tlsProblem) throw this.#unreachable("TLS_MISMATCH", tlsProblem);
      if (error.reason === "WRONG_CLUSTER") throw this.#unreachable(error.reason, error.message);
      // Only at the first connection does a proxy's refusal point to a wrong address or wrong credentials.
      if (error.outcomeKnown && !(isBare(error) && this.context.clusterId)) throw error;
      throw this.#unreachable("UNREACHABLE", `cannot connect to ${this.endpoint}: ${error.message}`);
    }
    connection.isEstablished = true;
    this.failures = this.retryAt = 0;
    this.connectError = undefined;
    this.#isForeign = false;
  }

  #connected(): Connection {
    if (!this.#connection) throw failure("UNREACHABLE", `${this.endpoint} is disconnected`, { retriable: true });
    return this.#connection;
  }

  #unreachable(reason: string, message: string): QuorumqError {
    this.avoid();
    return (this.connectError = failure(reason, message, { retriable: true }));
  }

  #disconnect(connection: Connection, error: QuorumqError): void {
    if (connection !== this.#connection) return;
    this.#connection = undefined;
    for (const stream of connection.streams) stream.cancel(error);
    connection.channel.close();
    connection.sockets.destroy();
  }

  #reportForeign(detail: string): void {
    if (this.#isForeign) return;
    this.#isForeign = true;
    this.context.logger.warn(
      `${this.endpoint} belongs to another cluster and is treated as unreachable (${detail}). ` +
        "If the cluster was replaced on purpose, create a new client.",
    );
  }
}
