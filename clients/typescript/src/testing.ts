// Runs a real cluster for the tests of an application.

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import { Socket } from "node:net";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { type Client, connectWith } from "./client.js";
import { integer, type WaitOptions } from "./options.js";
import type { ConnectOptions } from "./transport/settings.js";
import { abortable, ignore } from "./waiting.js";

const ERROR_OUTPUT_KEPT = 10_000;
const CLIENTS_AWAITED_MS = 5000;

/** The options of `DevCluster.start`. */
export interface DevClusterOptions extends WaitOptions {
  /** A definitions file with the topics, subscriptions and other resources to create. */
  definitions?: string | URL;
  /** The number of nodes. */
  nodes?: number;
  /** Requires TLS and authentication. */
  secure?: boolean;
}

/** The line that `quorumq dev --control` prints when it is ready. */
interface Announcement {
  servers: string;
  client_environment: Record<string, string>;
}

/**
 * A `quorumq dev` process with free ports and temporary data. It does not keep the test's process alive, and ends with
 * it at the latest.
 */
export class DevCluster implements AsyncDisposable {
  /** The `host:port` addresses of the nodes, separated by commas. */
  readonly servers: string;
  /** The `QUORUMQ_*` variables with which another process connects to this cluster. */
  readonly environment: Readonly<Record<string, string>>;
  readonly #child: ChildProcessWithoutNullStreams;
  readonly #exited: Promise<unknown>;
  readonly #clients: Client[] = [];

  /** Starts the command `quorumq` from the PATH, and resolves when the cluster is ready. */
  static async start(options: DevClusterOptions = {}): Promise<DevCluster> {
    const inherited = Object.entries(process.env).filter(([name]) => !name.startsWith("QUORUMQ_"));
    const child = spawn("quorumq", argumentsFor(options), { env: Object.fromEntries(inherited) });
    const exited = once(child, "close").catch(ignore);
    child.stdin.on("error", ignore); // The process may have ended before its input is closed.
    try {
      return new DevCluster(
        child,
        exited,
        JSON.parse(await abortable(firstLine(child), options.signal)) as Announcement,
      );
    } catch (error) {
      child.stdin.end();
      throw error;
    }
  }

  private constructor(child: ChildProcessWithoutNullStreams, exited: Promise<unknown>, announcement: Announcement) {
    this.servers = announcement.servers;
    this.environment = { ...announcement.client_environment, QUORUMQ_SERVERS: this.servers };
    this.#child = child;
    this.#exited = exited;
    for (const handle of this.#handles) handle.unref();
  }

  /** Returns a client that ignores the process's `QUORUMQ_*` variables. It is closed with the cluster. */
  async connect(options: ConnectOptions = {}): Promise<Client> {
    const client = await connectWith(options, this.environment);
    this.#clients.push(client);
    return client;
  }

  /** Closes the clients, stops the nodes and deletes their data. */
  async close(): Promise<void> {
    const closing = this.#clients.splice(0);
    await Promise.allSettled(
      closing.map((client) => client.close({ signal: AbortSignal.timeout(CLIENTS_AWAITED_MS) })),
    );
    for (const handle of this.#handles) handle.ref();
    this.#child.stdin.end();
    await this.#exited;
  }

  /** Closes the cluster. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  get #handles(): { ref(): unknown; unref(): unknown }[] {
    return [this.#child, ...this.#child.stdio.filter((pipe) => pipe instanceof Socket)];
  }
}

function argumentsFor({ definitions, nodes, secure }: DevClusterOptions): string[] {
  const words = ["dev", "--control"];
  if (nodes !== undefined) words.push("--nodes", String(integer("nodes", nodes, 1)));
  if (secure) words.push("--secure");
  if (definitions) words.push("--definitions", definitions instanceof URL ? fileURLToPath(definitions) : definitions);
  return words;
}

/** Both outputs are read to their end, so that the process never blocks on a full pipe. */
function firstLine(child: ChildProcessWithoutNullStreams): Promise<string> {
  let errorOutput = "";
  child.stderr.setEncoding("utf8").on("data", (text: string) => {
    errorOutput = (errorOutput + text).slice(-ERROR_OUTPUT_KEPT);
  });
  return new Promise((resolve, reject) => {
    createInterface({ input: child.stdout }).once("line", resolve);
    child.once("close", (code, signal) => {
      reject(new Error(`quorumq dev ended with ${signal ?? `exit code ${code ?? ""}`}: ${errorOutput.trim()}`));
    });
    child.once("error", (cause: NodeJS.ErrnoException) => {
      const advice = "Install the server with `pip install .` in a checkout of quorumq, and activate that environment";
      reject(
        cause.code === "ENOENT" ? new Error(`the command quorumq is not on the PATH. ${advice}`, { cause }) : cause,
      );
    });
  });
}
