import type { QuorumqError } from "../errors.js";
import { amend } from "../failures.js";
import type { Logger } from "../options.js";
import { now } from "../waiting.js";

/** Kubernetes updates a mounted Secret within about two minutes. */
const WAIT_MS_MAX = 600_000;
/** A node allows one failed login per second. */
const PROBE_INTERVAL_MS = 5000;
const RETRY_AFTER_MS = 1000;

/** Keeps rejected credentials from one node. */
interface Hold {
  header: string | undefined;
  rejection: QuorumqError;
  until: number;
}

/**
 * Bridges the time between the change of a password or token and that of its file or function, in either order.
 * Meanwhile a rejection is retriable, and most attempts fail without reaching a node.
 */
export class CredentialWait {
  readonly #holds = new Map<string, Hold>();
  #wasAccepted = false;
  /** The first rejection since a node last accepted the credentials. */
  #since: number | undefined;

  /** `source` is absent if the credentials cannot change. */
  constructor(
    private readonly source: string | undefined,
    private readonly logger: Logger,
  ) {}

  accepted(): void {
    this.#wasAccepted = true;
    if (this.#since === undefined) return;
    this.logger.warn("The credentials are accepted again");
    this.#since = undefined;
    this.#holds.clear();
  }

  /** Returns a node's rejection, which is retriable after a delay if the client waits. */
  rejected(endpoint: string, header: string | undefined, error: QuorumqError, time = now()): QuorumqError {
    if (!this.source || !this.#wasAccepted) return error;
    if (this.#since === undefined) {
      this.#since = time;
      const wait = `Waiting up to 10 minutes for valid ones in ${this.source}`;
      this.logger.warn(`The credentials were rejected. ${wait}: ${error.message}`);
    }
    if (time - this.#since >= WAIT_MS_MAX) return error;
    const rejection = amend(error, { retriable: true, retryAfterMs: RETRY_AFTER_MS });
    this.#holds.set(endpoint, { header, rejection, until: time + PROBE_INTERVAL_MS });
    return rejection;
  }

  /** Returns the node's last rejection in place of an attempt, unless `isNew` finds other credentials worth trying. */
  withhold(endpoint: string, isNew: (rejected: string | undefined) => boolean): QuorumqError | undefined {
    const hold = this.#holds.get(endpoint);
    if (!hold || isNew(hold.header)) return undefined;
    if (now() < hold.until) return hold.rejection;
    hold.until = now() + PROBE_INTERVAL_MS;
    return undefined;
  }
}
