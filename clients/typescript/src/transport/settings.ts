// Combines the options of `connect` with the environment, and validates them.

import { BlockList, isIP } from "node:net";
import { resolve } from "node:path";
import type { CallOptions, Logger } from "../options.js";
import type { PluginOptions } from "../plugins.js";

/** The TLS and credential options. Each one defaults to an environment variable. */
export interface SecurityOptions {
  /** `true` alone uses TLS with the system's CAs, and `false` allows credentials in plaintext (`QUORUMQ_TLS`). */
  tls?: boolean;
  /** A PEM file with the CAs to trust. It implies TLS (`QUORUMQ_CA_FILE`). */
  caFile?: string;
  /** The name to expect in every node's certificate instead of its host. It implies TLS (`QUORUMQ_SERVER_NAME`). */
  serverName?: string;
  /** A PEM file with a client certificate. It implies TLS (`QUORUMQ_CLIENT_CERT_FILE`). */
  certFile?: string;
  /** A PEM file with the unencrypted key of the client certificate (`QUORUMQ_CLIENT_KEY_FILE`). */
  keyFile?: string;
  /** A token, or a function that returns one quickly before every call (`QUORUMQ_TOKEN`). */
  token?: string | (() => string);
  /** A file with the token (`QUORUMQ_TOKEN_FILE`). */
  tokenFile?: string;
  /** A user name, which needs a password (`QUORUMQ_USER`). */
  user?: string;
  /** The user's password (`QUORUMQ_PASSWORD`). */
  password?: string;
  /** A file with the user's password (`QUORUMQ_PASSWORD_FILE`). */
  passwordFile?: string;
}

/** The options of `connect`. */
export interface ConnectOptions extends SecurityOptions, PluginOptions, CallOptions {
  /** `host:port` addresses, as a list or comma-separated. The default is `QUORUMQ_SERVERS`, then `quorumq dev`. */
  servers?: string | readonly string[];
  /** How long to try to reach a node. The default is 10,000. */
  timeoutMs?: number;
  /** Receives warnings. The default writes them with `console.warn`. */
  logger?: Logger;
}

type Name = keyof SecurityOptions;

const DEFAULT_SERVERS = "127.0.0.1:9400,127.0.0.1:9401,127.0.0.1:9402";
const VARIABLES: Record<Name, string> = {
  tls: "QUORUMQ_TLS",
  caFile: "QUORUMQ_CA_FILE",
  serverName: "QUORUMQ_SERVER_NAME",
  certFile: "QUORUMQ_CLIENT_CERT_FILE",
  keyFile: "QUORUMQ_CLIENT_KEY_FILE",
  token: "QUORUMQ_TOKEN",
  tokenFile: "QUORUMQ_TOKEN_FILE",
  user: "QUORUMQ_USER",
  password: "QUORUMQ_PASSWORD",
  passwordFile: "QUORUMQ_PASSWORD_FILE",
};
const NAMES = Object.keys(VARIABLES) as Name[];
const TLS: Name[] = ["caFile", "serverName", "certFile", "keyFile"];
const TOKEN: Name[] = ["token", "tokenFile"];
const PASSWORD: Name[] = ["password", "passwordFile"];
const LOGIN: Name[] = ["user", ...PASSWORD];

const LOOPBACK = new BlockList();
LOOPBACK.addSubnet("127.0.0.0", 8);
LOOPBACK.addAddress("0.0.0.0");
LOOPBACK.addSubnet("::", 127, "ipv6");

/** @internal Names an option in an error, which cannot know where the value came from. */
export function label(name: Name): string {
  return `${name} (${VARIABLES[name]})`;
}

/** @internal Returns the addresses to connect to first. */
export function resolveServers(servers: ConnectOptions["servers"], environment = process.env): string[] {
  servers ??= environment.QUORUMQ_SERVERS?.trim() || DEFAULT_SERVERS;
  const parts = typeof servers === "string" ? servers.split(",") : servers;
  const endpoints = parts.map((part) => part.trim()).filter(Boolean);
  if (endpoints.length === 0) throw new TypeError("servers (QUORUMQ_SERVERS) needs at least one host:port");
  for (const endpoint of endpoints) {
    const port = Number(/^(?:\[[^[\]]+\]|[^[\]:/\s]+):(\d+)$/.exec(endpoint)?.[1]);
    if (!(port >= 1 && port <= 65_535)) {
      throw new TypeError(`"${endpoint}" is not host:port, as in 127.0.0.1:9400 or [::1]:9400`);
    }
  }
  return endpoints;
}

/** @internal Returns the host of `host:port`, without the brackets of an IPv6 address. */
export function hostOf(endpoint: string): string {
  return endpoint.replace(/:\d+$/, "").replace(/^\[|\]$/g, "");
}

/** @internal Returns whether `host:port` names this machine. */
export function isLoopback(endpoint: string): boolean {
  const host = hostOf(endpoint);
  const version = isIP(host);
  return version ? LOOPBACK.check(host, version === 6 ? "ipv6" : "ipv4") : /(^|\.)localhost\.?$/i.test(host);
}

/** @internal Fills in options from the environment, and throws a TypeError if the result is inconsistent. */
export function resolveSecurity(given: SecurityOptions, environment = process.env): SecurityOptions {
  const hidden = hiddenBy(given, environment);
  const options: Record<string, unknown> = {};
  for (const name of NAMES) {
    const value = given[name] ?? (hidden.includes(name) ? undefined : fromEnvironment(name, environment));
    if (value === undefined) continue;
    const type = name === "tls" ? "boolean" : "string";
    if (value === "" || (typeof value !== type && !(name === "token" && typeof value === "function"))) {
      throw new TypeError(`${label(name)} must be a ${name === "tls" ? type : "non-empty string"}`);
    }
    // Files are reread later, possibly after a change of the working directory.
    options[name] = name.endsWith("File") ? resolve(value as string) : value;
  }
  checkConsistency(options);
  return { ...options, tls: among(options, TLS).length > 0 || (options as SecurityOptions).tls };
}

function among(options: SecurityOptions, names: Name[]): Name[] {
  return names.filter((name) => options[name] !== undefined);
}

function fromEnvironment(name: Name, environment: NodeJS.ProcessEnv): string | boolean | undefined {
  const value = environment[VARIABLES[name]] || undefined;
  if (name !== "tls" || value === undefined) return value;
  if (/^(1|true|yes|on)$/i.test(value.trim())) return true;
  return /^(0|false|no|off)$/i.test(value.trim()) ? false : value;
}

/** Lists the variables that would contradict the explicit options or change the identity that they select. */
function hiddenBy(given: SecurityOptions, environment: NodeJS.ProcessEnv): Name[] {
  const has = (names: Name[]) => among(given, names).length > 0;
  const isOtherUser = given.user && environment.QUORUMQ_USER && given.user !== environment.QUORUMQ_USER;
  const hidden: Name[] = [];
  if (given.tls === false) hidden.push(...TLS);
  if (has(TLS)) hidden.push("tls");
  if (has([...TOKEN, ...LOGIN, "certFile"])) hidden.push(...TOKEN);
  if (has(TOKEN) || (given.certFile && !has(LOGIN))) hidden.push(...LOGIN);
  if (has(PASSWORD) || isOtherUser) hidden.push(...PASSWORD);
  if (given.certFile && environment.QUORUMQ_CLIENT_CERT_FILE) hidden.push("keyFile");
  return hidden;
}

function checkConsistency(options: SecurityOptions): void {
  for (const names of [[...TOKEN, "user" as const], PASSWORD]) {
    const [first, second] = among(options, names);
    if (first && second) throw new TypeError(`give either ${label(first)} or ${label(second)}, not both`);
  }
  const [needsTls] = among(options, TLS);
  if (needsTls && options.tls === false)
    throw new TypeError(`${label(needsTls)} needs TLS, but ${label("tls")} is off`);
  const needs: [Name, Name[]][] = [
    ["certFile", ["keyFile"]],
    ["keyFile", ["certFile"]],
    ["user", PASSWORD],
    ["password", ["user"]],
    ["passwordFile", ["user"]],
  ];
  for (const [name, needed] of needs) {
    if (options[name] !== undefined && among(options, needed).length === 0) {
      throw new TypeError(`${label(name)} needs ${needed.map(label).join(" or ")}`);
    }
  }
  if (options.user?.includes(":")) throw new TypeError(`${label("user")} must not contain a colon`);
}
