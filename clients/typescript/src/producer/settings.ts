import { type CallOptions, integer, TIMER_MS_MAX } from "../options.js";

/** The options of a producer. `signal` and `timeoutMs` apply to opening it. */
export interface ProducerOptions extends CallOptions {
  /** Makes it a named producer, which continues the sequences of its predecessor and fences it. */
  name?: string;
  /** How long to wait for more records. The default is 5; use 0 for the lowest latency. */
  lingerMs?: number;
  /** The size of a batch, up to 400,000. The default is 256 KiB. A larger record forms its own batch. */
  batchBytesMax?: number;
  /** The number of batches in flight, from 1 to 64. The default is 16. */
  inFlightMax?: number;
  /** The memory for unacknowledged records, at least `batchBytesMax`. The default is 32 MiB. */
  bufferBytesMax?: number;
  /** Compresses the batches that shrink. The default is `"none"`. */
  compression?: "none" | "zstd";
  /** The time from accepting a record to its acknowledgement. The default is 120,000. */
  deliveryTimeoutMs?: number;
  /** Chooses the partition of a key as Kafka's Java client does. The default is `false`. */
  kafkaKeyHash?: boolean;
}

/** @internal */
export type ProducerSettings = Required<Omit<ProducerOptions, keyof CallOptions | "name">>;

/** @internal Validates the options and applies their defaults. */
export function producerSettings(options: ProducerOptions): ProducerSettings {
  const { compression = "none", bufferBytesMax = 32 * 1024 * 1024 } = options;
  if (!["none", "zstd"].includes(compression)) throw new RangeError(`compression must be "none" or "zstd"`);
  integer("bufferBytesMax", bufferBytesMax, 1);
  const { batchBytesMax = Math.min(256 * 1024, bufferBytesMax) } = options;
  return {
    lingerMs: integer("lingerMs", options.lingerMs ?? 5, 0, TIMER_MS_MAX),
    batchBytesMax: integer("batchBytesMax", batchBytesMax, 1, 400_000),
    inFlightMax: integer("inFlightMax", options.inFlightMax ?? 16, 1, 64),
    bufferBytesMax: integer("bufferBytesMax", bufferBytesMax, batchBytesMax),
    compression,
    kafkaKeyHash: options.kafkaKeyHash ?? false,
    deliveryTimeoutMs: integer("deliveryTimeoutMs", options.deliveryTimeoutMs ?? 120_000, 1),
  };
}
