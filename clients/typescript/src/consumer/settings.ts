import { type CallOptions, integer, maxMessageBytes, text, TIMER_MS_MAX } from "../options.js";

/** The options of a consumer. `signal` and `timeoutMs` apply to opening it. */
export interface ConsumerOptions extends CallOptions {
  /** A fixed limit on unsettled records. By default it adapts between 1 and 1,000 for queues, and is 1,000 for streams. */
  windowRecords?: number;
  /** The limit on unsettled bytes. The default is 64 MiB. One record always fits. */
  windowBytes?: number;
  /** The lease duration, or 0 for as long as the session. The default is the subscription's. */
  leaseMs?: number;
  /** The time after which a lease is no longer extended and a handler's signal aborts. The default is one hour. */
  maxProcessingMs?: number;
  /** The time without a heartbeat after which the session expires. The default is 30,000. */
  sessionTimeoutMs?: number;
  /** Queue consumers of a higher priority are served first. It ranges from 0, the default, to 9. */
  priority?: number;
  /** A label for session listings. */
  name?: string;
  /** An SQL-92 condition on headers, such as `region = 'eu'`. Other records of a queue stay for other consumers. */
  selector?: string;
  /** Larger records are reported as `RECORD_TOO_LARGE`. The default, 20 MiB, fits every record. */
  maxMessageBytes?: number;
  /** Called when a stream consumer gets a partition, before any of its records. */
  onAssigned?: (partition: number) => unknown;
  /** Called when a stream consumer has lost a partition. */
  onRevoked?: (partition: number) => unknown;
}

/** @internal */
export type ConsumerSettings = ReturnType<typeof consumerSettings>;

/** @internal Validates the options and applies their defaults. */
export function consumerSettings(options: ConsumerOptions) {
  const { windowRecords, onAssigned, onRevoked } = options;
  return {
    windowRecords: windowRecords === undefined ? undefined : integer("windowRecords", windowRecords, 1, 100_000),
    windowBytes: integer("windowBytes", options.windowBytes ?? 64 * 1024 * 1024, 1),
    leaseMs: options.leaseMs === undefined || options.leaseMs === 0 ? options.leaseMs : leaseMs(options.leaseMs),
    maxProcessingMs: integer("maxProcessingMs", options.maxProcessingMs ?? 3_600_000, 1, TIMER_MS_MAX),
    sessionTimeoutMs: integer("sessionTimeoutMs", options.sessionTimeoutMs ?? 30_000, 5000, 3_600_000),
    priority: integer("priority", options.priority ?? 0, 0, 9),
    name: text("name", options.name ?? "", 0, 200),
    selector: text("selector", options.selector ?? "", 0, 8192),
    maxMessageBytes: maxMessageBytes(options.maxMessageBytes),
    onAssigned,
    onRevoked,
  };
}

/** @internal Validates a lease duration. */
export function leaseMs(ms: number): number {
  return integer("leaseMs", ms, 1000, 43_200_000);
}
