/** Receives the library's warnings. `console` and most logging libraries fit this interface. */
export interface Logger {
  warn(message: string): void;
}

/** The options of an operation that waits. */
export interface WaitOptions {
  /** Stops the wait, which then rejects with the signal's reason. */
  signal?: AbortSignal;
}

/** The options of a request to the cluster. */
export interface CallOptions extends WaitOptions {
  /** How long to try, including retries. The default is 30,000. */
  timeoutMs?: number;
}

/** @internal The longest delay that Node.js timers support. */
export const TIMER_MS_MAX = 2 ** 31 - 1;
/** @internal */
export const YEAR_MS = 31_536_000_000;

/** @internal Returns `value` if it is an integer within the bounds, and throws otherwise. */
export function integer(name: string, value: unknown, min: number, max = Number.MAX_SAFE_INTEGER): number {
  if (typeof value !== "number") throw new TypeError(`${name} must be a number, not ${typeof value}`);
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw new RangeError(`${name} must be an integer from ${min} to ${max}, not ${value}`);
}

/** @internal Returns `value` if it is a string whose UTF-8 size is within the bounds, and throws otherwise. */
export function text(name: string, value: unknown, bytesMin: number, bytesMax: number): string {
  if (typeof value !== "string") throw new TypeError(`${name} must be a string, not ${typeof value}`);
  const bytes = Buffer.byteLength(value);
  if (bytes >= bytesMin && bytes <= bytesMax) return value;
  throw new RangeError(`${name} must have ${bytesMin} to ${bytesMax} bytes, not ${bytes}`);
}

/** @internal Validates a time, given as a `Date` or as milliseconds since the Unix epoch. */
export function epochMs(name: string, time: Date | number): bigint {
  return BigInt(integer(name, time instanceof Date ? time.getTime() : time, 0));
}

/** @internal Validates the `maxMessageBytes` option of readers and consumers. */
export function maxMessageBytes(bytes = 20 * 1024 * 1024): number {
  return integer("maxMessageBytes", bytes, 65_536, 64 * 1024 * 1024);
}
