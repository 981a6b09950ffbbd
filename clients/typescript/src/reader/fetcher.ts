import { Deque } from "../deque.js";
import type { QuorumqError } from "../errors.js";
import { fromMessage } from "../failures.js";
import {
  type OpaqueDelivery,
  type OpaqueReadResponse,
  OpaqueReadResponseSchema,
} from "../gen/quorumq/v1/columns_pb.js";
import {
  type EndOfPartition,
  MessagingService,
  type PartitionsAdded,
  ReadRequestSchema,
} from "../gen/quorumq/v1/messaging_pb.js";
import { Codec } from "../gen/quorumq/v1/records_pb.js";
import { startPosition } from "../start.js";
import type { Cluster } from "../transport/cluster.js";
import { Feed, type FeedListener } from "../transport/feed.js";
import type { Route } from "../transport/route.js";
import { encode, type Stream } from "../transport/stream.js";
import { Condition } from "../waiting.js";

const BUFFER_BYTES_MAX = 8 * 1024 * 1024;
/** An estimate of the memory that an event takes besides its batch. */
const EVENT_OVERHEAD_BYTES = 512;

type Response = typeof OpaqueReadResponseSchema;

/** The offsets of a partition that have not arrived yet. Without `until`, the partition is followed. */
export interface Cursor {
  next: bigint;
  readonly until: bigint | undefined;
}

/** A delivery or an error. `span` is the range of offsets that the event accounts for. */
export interface ReadEvent {
  delivery?: OpaqueDelivery;
  error?: QuorumqError;
  span?: { partition: number; first: bigint; next: bigint };
}

/** How a topic has grown. */
export type Layout = Pick<PartitionsAdded, "partitionEpoch" | "growths">;

/**
 * Fills a bounded buffer from a Read stream. It tracks offsets, so a new stream neither skips nor repeats a record.
 *
 * When a topic grows, keys move to the added partitions. A reader of the whole topic keeps their order by reading the
 * older partitions up to the growth's boundaries before anything else.
 */
export class Fetcher implements FeedListener<Response> {
  readonly changed = new Condition();
  readonly #events = new Deque<ReadEvent>();
  readonly #feed: Feed<Response>;
  #requested: number[] = [];
  /** Where the present stream stops early. */
  #boundaries = new Map<number, bigint>();
  /** The boundaries that were read up to. After a forced recovery, one may lie beyond the end. */
  readonly #passed = new Map<number, bigint>();
  #partitions: number;
  #bufferedBytes = 0;

  /** `cursors` has the partitions that have not ended. `layout` is absent unless all partitions are read. */
  constructor(
    cluster: Cluster,
    private readonly route: Route,
    private readonly cursors: Map<number, Cursor>,
    private readonly maxMessageBytes: number,
    private layout: Layout | undefined,
  ) {
    this.#partitions = cursors.size;
    const call = { method: MessagingService.method.read, response: OpaqueReadResponseSchema };
    this.#feed = new Feed(cluster, route, call, this);
    this.#closeIfDone();
  }

  /** Whether no further event will arrive. */
  get hasEnded(): boolean {
    return this.cursors.size === 0;
  }

  take(): ReadEvent | undefined {
    const event = this.#events.shift();
    if (event) this.#count(event, -1);
    return event;
  }

  unref(): void {
    this.#feed.unref();
  }

  close(): void {
    this.cursors.clear();
    this.#events.drain();
    this.#closeIfDone();
  }

  onOpen(stream: Stream<Response>): void {
    const boundaries = (this.#boundaries = this.#nextBoundaries());
    const due = [...this.cursors].filter(([partition]) => boundaries.size === 0 || boundaries.has(partition));
    this.#requested = due.map(([partition]) => partition);
    const partitions = due.map(([partition, { next, until }]) => {
      return { partition, start: startPosition(next), untilOffset: boundaries.get(partition) ?? until };
    });
    const request = encode(ReadRequestSchema, {
      topic: this.route.name,
      topicId: this.route.metadata.topicId,
      partitions,
      follow: boundaries.size === 0 && due.some(([, { until }]) => until === undefined),
      partitionEpoch: this.layout?.partitionEpoch,
      maxMessageBytes: this.maxMessageBytes,
      acceptCodecs: [Codec.ZSTD],
    });
    stream.write(request);
    stream.end();
  }

  onMessage({ event }: OpaqueReadResponse): void {
    if (event.case === "delivery") {
      this.#advance(event.value, { delivery: event.value });
    } else if (event.case === "recordSkipped") {
      const { partition, offset, error } = event.value;
      this.#advance(event.value, { error: error && fromMessage(error, `partition ${partition}, offset ${offset}`) });
    } else if (event.case === "endOfPartition") {
      this.#end(event.value);
    } else if (event.case === "partitionsAdded") {
      this.#addPartitions(event.value);
    } else if (event.case === "status") {
      this.#feed.noteStatus(event.value);
    } else if (event.case === "goAway") {
      this.#feed.goAway();
    }
  }

  /** A rejection that names some partitions ends only those. */
  onEnd(error: QuorumqError | undefined): boolean | undefined {
    const isNamed = (index: number) => error?.violations.some(({ field }) => field.startsWith(`partitions[${index}].`));
    const rejected = this.#requested.filter((_, index) => isNamed(index));
    if (rejected.length === 0) return undefined;
    for (const partition of rejected) this.cursors.delete(partition);
    this.#push({ error });
    return this.hasEnded;
  }

  onFailure(error: QuorumqError): void {
    this.cursors.clear();
    this.#push({ error });
  }

  onOutage(error: QuorumqError): void {
    // One unread report is enough.
    if (this.#events.length === 0) this.#push({ error });
  }

  /** Returns the offsets still to be reached of the oldest growth that has any. */
  #nextBoundaries(): Map<number, bigint> {
    for (const { boundaryOffsets } of this.layout?.growths ?? []) {
      const ahead = [...boundaryOffsets.entries()].filter(
        ([partition, boundary]) =>
          (this.cursors.get(partition)?.next ?? boundary) < boundary && (this.#passed.get(partition) ?? 0n) < boundary,
      );
      if (ahead.length > 0) return new Map(ahead);
    }
    return new Map();
  }

  #addPartitions(layout: Layout): void {
    this.layout = layout;
    while (this.#partitions < (layout.growths.at(-1)?.partitionCount ?? 0)) {
      const partition = this.#partitions++;
      this.cursors.set(partition, { next: 0n, until: undefined });
      this.#push({ span: { partition, first: 0n, next: 0n } });
    }
    this.#feed.restart();
  }

  #end({ partition, nextOffset, error }: EndOfPartition): void {
    const boundary = this.#boundaries.get(partition);
    this.#advance({ partition, nextOffset }, {});
    if (boundary !== undefined && !error) this.#passed.set(partition, boundary);
    else if (this.cursors.delete(partition) && error)
      this.#push({ error: fromMessage(error, `partition ${partition}`) });
    this.#closeIfDone();
    if (this.#boundaries.delete(partition) && this.#boundaries.size === 0) this.#feed.restart();
  }

  #advance({ partition, nextOffset }: { partition: number; nextOffset: bigint }, event: ReadEvent): void {
    const cursor = this.cursors.get(partition);
    if (!cursor || nextOffset <= cursor.next) return;
    const next = cursor.until !== undefined && cursor.until < nextOffset ? cursor.until : nextOffset;
    this.#push({ ...event, span: { partition, first: cursor.next, next } });
    cursor.next = next;
    if (next === cursor.until) this.cursors.delete(partition);
    this.#closeIfDone();
  }

  #closeIfDone(): void {
    if (!this.hasEnded) return;
    this.#feed.close();
    this.changed.notify();
  }

  #push(event: ReadEvent): void {
    this.#events.push(event);
    this.#count(event, 1);
    this.changed.notify();
  }

  #count(event: ReadEvent, sign: 1 | -1): void {
    this.#bufferedBytes += sign * ((event.delivery?.batch.length ?? 0) + EVENT_OVERHEAD_BYTES);
    this.#feed.setPaused(this.#bufferedBytes > BUFFER_BYTES_MAX);
  }
}
