import type { QuorumqError } from "../errors.js";
import { TICK_MS } from "../transport/feed.js";

const TOLERATED_MS = 5000;
/** A stream that fails again right after it has opened is no recovery. */
const RECOVERED_AFTER_MS = 1000;

/** Tells a lasting problem of a consumer from a reconnection or an election. It counts ticks, and does no I/O. */
export class Readiness {
  #problem: QuorumqError | undefined;
  #troubledMs = 0;
  #calmMs = 0;

  /** The latest problem, if the consumer has had problems for 5 s. */
  get error(): QuorumqError | undefined {
    return this.#troubledMs >= TOLERATED_MS ? this.#problem : undefined;
  }

  /** Takes what keeps the consumer from receiving records at this moment. */
  tick(problem: QuorumqError | undefined): void {
    this.#problem = problem ?? this.#problem;
    this.#calmMs = problem ? 0 : this.#calmMs + TICK_MS;
    if (problem) this.#troubledMs += TICK_MS;
    else if (this.#calmMs >= RECOVERED_AFTER_MS) this.#troubledMs = 0;
  }
}
