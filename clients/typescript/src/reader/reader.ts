import { failure } from "../failures.js";
import { type CallOptions, maxMessageBytes, type WaitOptions } from "../options.js";
import { decodeDelivery, type ReceivedRecord } from "../records/incoming.js";
import type { Start } from "../start.js";
import type { Cluster } from "../transport/cluster.js";
import type { Route } from "../transport/route.js";
import { iterate, Pacer } from "../waiting.js";
import { type Cursor, Fetcher, type ReadEvent } from "./fetcher.js";
import { commitOffsets, resolveOffsets } from "./offsets.js";

/** The options of a reader. `signal` and `timeoutMs` apply to opening it. */
export interface ReaderOptions extends CallOptions {
  /** Where to begin, for all partitions or by partition. The default, also within a map, is `"earliest"`. */
  start?: Start | ReadonlyMap<number, Start>;
  /** The partitions to read. The default is all of them, including those that are added later. */
  partitions?: readonly number[];
  /** Whether to wait for new records, which is the default, or to stop at the end that the topic had on opening. */
  follow?: boolean;
  /** Larger records are reported as `RECORD_TOO_LARGE` and skipped. The default, 20 MiB, fits every record. */
  maxMessageBytes?: number;
}

/**
 * Reads the records of a topic in order within each partition, and keeps no state in the cluster.
 *
 * Neither an error nor leaving a loop closes the reader. Iterating again continues with the next record.
 */
export class Reader implements AsyncIterable<ReceivedRecord>, AsyncDisposable {
  /** The topic's name as the program gave it. */
  readonly topic: string;
  readonly #cluster: Cluster;
  readonly #route: Route;
  readonly #fetcher: Fetcher;
  readonly #positions: Map<number, bigint>;
  /** The first offset of each partition that could not be read. */
  readonly #skipped = new Map<number, bigint>();
  readonly #onClose: () => void;
  readonly #pacer = new Pacer();
  /** The rest of the delivery that is being handed out, in reverse order. */
  #remaining: ReceivedRecord[] = [];
  #isClosed = false;

  /** @internal */
  static async open(cluster: Cluster, topic: string, options: ReaderOptions, onClose: () => void): Promise<Reader> {
    const { start = "earliest", follow = true } = options;
    const bytesMax = maxMessageBytes(options.maxMessageBytes);
    if (options.partitions?.length === 0) throw new RangeError("partitions must not be empty");
    // Only a reader that follows would learn later of partitions that the node has missed.
    const route = await cluster.route(topic, options, !follow && !options.partitions);
    const partitions = options.partitions ?? [...Array(route.metadata.partitionCount).keys()];
    const byPartition = start instanceof Map ? (start as ReadonlyMap<number, Start>) : undefined;
    for (const partition of [...partitions, ...(byPartition?.keys() ?? [])]) route.checkPartition(partition);
    const resolve = (startOf: (partition: number) => Start) => {
      return resolveOffsets(cluster, route, new Map(partitions.map((one) => [one, startOf(one)])), options);
    };
    const positions = await resolve((partition) => {
      const wanted = byPartition ? (byPartition.get(partition) ?? "earliest") : (start as Start);
      // Offset 0 means the first record that is left, and reading it needs no leader.
      return wanted === "earliest" && follow ? 0n : wanted;
    });
    const cursors = cursorsFor(positions, follow ? undefined : await resolve(() => "latest"));
    const layout = options.partitions ? undefined : route.metadata;
    return new Reader(cluster, route, new Fetcher(cluster, route, cursors, bytesMax, layout), positions, onClose);
  }

  private constructor(
    cluster: Cluster,
    route: Route,
    fetcher: Fetcher,
    start: Map<number, bigint>,
    onClose: () => void,
  ) {
    this.topic = route.name;
    this.#cluster = cluster;
    this.#route = route;
    this.#fetcher = fetcher;
    this.#positions = start;
    this.#onClose = onClose;
  }

  /** The next offset to read in each partition, after the last record returned. It can be a later `start`. */
  get positions(): Map<number, bigint> {
    const positions = new Map(this.#positions);
    const next = this.#remaining.at(-1);
    return next ? positions.set(next.partition, next.offset) : positions;
  }

  /** Returns the next record, or nothing at the end. Aborting the wait loses no record. */
  async receive({ signal }: WaitOptions = {}): Promise<ReceivedRecord | undefined> {
    const pause = this.#pacer.pause();
    if (pause) await pause;
    for (;;) {
      signal?.throwIfAborted();
      if (this.#isClosed) throw failure("CLOSED", `the reader of ${this.topic} is closed`);
      const record = this.#remaining.pop();
      if (record) return record;
      const event = this.#fetcher.take();
      if (event) this.#begin(event);
      else if (this.#fetcher.hasEnded) return undefined;
      else await this.#fetcher.changed.wait(signal);
    }
  }

  /** Iterates over the records, like the reader itself, but with a signal. */
  records(options?: WaitOptions): AsyncIterableIterator<ReceivedRecord> {
    return iterate(() => this.receive(options));
  }

  /** Iterates over the records. */
  [Symbol.asyncIterator](): AsyncIterableIterator<ReceivedRecord> {
    return this.records();
  }

  /** Stores the positions in a stream subscription, but none beyond a skipped record. It also works after `close`. */
  commit(subscription: string, options: CallOptions = {}): Promise<void> {
    const positions = new Map([...this.positions, ...this.#skipped]);
    return commitOffsets(this.#cluster, this.#route, subscription, positions, options);
  }

  /** @internal Lets the process exit although the reader is open. */
  unref(): void {
    this.#fetcher.unref();
  }

  /** Stops reading. Pending and later calls of `receive` reject with `CLOSED`. */
  close(): Promise<void> {
    this.#isClosed = true;
    this.#fetcher.close();
    this.#onClose();
    return Promise.resolve();
  }

  /** Closes the reader. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  #begin({ delivery, error, span }: ReadEvent): void {
    if (span) this.#positions.set(span.partition, span.next);
    try {
      if (error) throw error;
      if (!delivery || !span) return;
      const records = decodeDelivery(this.topic, delivery).filter(
        ({ offset }) => offset >= span.first && offset < span.next,
      );
      this.#remaining = records.reverse();
    } catch (skip) {
      if (span && !this.#skipped.has(span.partition)) this.#skipped.set(span.partition, span.first);
      throw skip;
    }
  }
}

function cursorsFor(starts: Map<number, bigint>, ends: Map<number, bigint> | undefined): Map<number, Cursor> {
  const cursors = new Map<number, Cursor>();
  for (const [partition, next] of starts) {
    const until = ends?.get(partition);
    if (until !== undefined && next > until) {
      throw failure("OFFSET_OUT_OF_RANGE", `partition ${partition} ends at offset ${until}, before the start ${next}`);
    }
    if (next !== until) cursors.set(partition, { next, until });
  }
  return cursors;
}
