// Primitives for waiting that honour an AbortSignal and leave no timer or listener behind.

import { setImmediate } from "node:timers/promises";
import { type CallOptions, integer, TIMER_MS_MAX } from "./options.js";

/** Returns monotonic milliseconds. */
export const now = (): number => performance.now();

/** Does nothing. It marks a rejection as handled where the failure is reported in another way. */
export function ignore(): void {}

/** Returns the delay after `failures` consecutive failures: exponential, with jitter. */
export function backoffMs(failures: number): number {
  return Math.min(2000, 50 * 2 ** (failures - 1)) * (0.5 + Math.random() / 2);
}

/** Settles like `promise`, or rejects when `signal` aborts. The work behind `promise` continues. */
export function abortable<T>(promise: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (!signal) return promise;
  return new Promise((resolve, reject) => {
    const abort = () => reject(signal.reason as Error);
    if (signal.aborted) abort();
    signal.addEventListener("abort", abort);
    void promise.then(resolve, reject).finally(() => signal.removeEventListener("abort", abort));
  });
}

/** Waits for `promise` for at most `ms`, and returns whether it was fulfilled in time. */
export async function within(ms: number, promise: Promise<unknown>, signal?: AbortSignal): Promise<boolean> {
  let timer: NodeJS.Timeout | undefined;
  const timeout = new Promise<boolean>((resolve) => (timer = setTimeout(resolve, ms, false)));
  try {
    return await abortable(Promise.race([promise.then(() => true), timeout]), signal);
  } finally {
    clearTimeout(timer);
  }
}

/** Gives a call of several steps one signal, which aborts with the caller's signal or at the end of the timeout. */
export class Deadline implements Disposable {
  static readonly #PASSED = new DOMException("the deadline has passed", "TimeoutError");
  readonly #controller = new AbortController();
  readonly #outer: AbortSignal | undefined;
  readonly #timer: NodeJS.Timeout | undefined;
  readonly #endsAt: number;
  readonly #follow = () => this.#controller.abort(this.#outer?.reason);

  /** Without `timeoutMs`, it never passes. Until then, it keeps the process alive. */
  constructor({ timeoutMs, signal }: CallOptions) {
    signal?.throwIfAborted();
    if (timeoutMs !== undefined) {
      integer("timeoutMs", timeoutMs, 1, TIMER_MS_MAX);
      this.#timer = setTimeout(() => this.#controller.abort(Deadline.#PASSED), timeoutMs);
    }
    this.#endsAt = now() + (timeoutMs ?? Infinity);
    this.#outer = signal;
    signal?.addEventListener("abort", this.#follow);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** The whole milliseconds that are left, but at least one. */
  get leftMs(): number {
    return Math.max(1, Math.floor(this.#endsAt - now()));
  }

  /** Returns whether a step has failed because the time is up. */
  hasCaused(error: unknown): boolean {
    return error === Deadline.#PASSED;
  }

  [Symbol.dispose](): void {
    clearTimeout(this.#timer);
    this.#outer?.removeEventListener("abort", this.#follow);
  }
}

/** Wakes everything that waits for a change of state. */
export class Condition {
  readonly #waiters = new Set<() => void>();

  /** Resolves at the next `notify`, or after `timeoutMs`. */
  wait(signal?: AbortSignal, timeoutMs?: number): Promise<void> {
    return new Promise((resolve, reject) => {
      signal?.throwIfAborted();
      const wake = () => {
        this.#waiters.delete(wake);
        clearTimeout(timer);
        signal?.removeEventListener("abort", wake);
        if (signal?.aborted) reject(signal.reason as Error);
        else resolve();
      };
      const timer = timeoutMs === undefined ? undefined : setTimeout(wake, timeoutMs);
      signal?.addEventListener("abort", wake);
      this.#waiters.add(wake);
    });
  }

  notify(): void {
    if (this.#waiters.size > 0) for (const wake of this.#waiters) wake();
  }
}

/**
 * Makes a busy loop yield to the event loop every few milliseconds. Awaiting a settled promise runs no I/O and no
 * timers, so such a loop would otherwise starve its own requests and heartbeats.
 */
export class Pacer {
  #yieldAt = 0;

  isDue(time: number): boolean {
    return time >= this.#yieldAt;
  }

  /** Returns a promise to await if it is time to yield. */
  pause(): Promise<void> | undefined {
    if (!this.isDue(now())) return undefined;
    this.reset();
    return setImmediate().then(() => this.reset());
  }

  /** Notes that the event loop has just run. */
  reset(): void {
    this.#yieldAt = now() + 2;
  }
}

/**
 * Iterates until `receive` returns nothing. It reads nothing ahead, so leaving a loop loses no record. `receive` can
 * return a record that is at hand without a promise.
 */
export function iterate<T>(receive: () => T | Promise<T | undefined>): AsyncIterableIterator<T> {
  const step = (value?: T): IteratorResult<T> => (value === undefined ? { done: true, value } : { done: false, value });
  return {
    async next() {
      const result = receive();
      return step(result instanceof Promise ? await result : result);
    },
    [Symbol.asyncIterator]() {
      return this;
    },
  };
}
