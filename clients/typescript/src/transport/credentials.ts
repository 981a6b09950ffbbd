import { hash, X509Certificate } from "node:crypto";
import { globSync, readFileSync, statSync } from "node:fs";
import { delimiter, join } from "node:path";
import { createSecureContext, getCACertificates, type SecureContext } from "node:tls";
import type { QuorumqError } from "../errors.js";
import { amend, messageOf } from "../failures.js";
import type { Logger } from "../options.js";
import { now } from "../waiting.js";
import { CredentialWait } from "./credential-wait.js";
import { isLoopback, label, type SecurityOptions } from "./settings.js";

const FILE_MAX_AGE_MS = 1000;
/** A token function may return a new token every time, so a change alone does not justify endless retries. */
const RENEWALS_MAX = 2;

/** What a TLS connection is made with. */
export interface Certificates {
  context: SecureContext;
  clientCertificate: string | undefined;
  /** A hash of the files from which it was loaded. */
  digest: string;
}

/** Caches a value that can be loaded again, and keeps the last good one if that fails. */
class Reloading<T> {
  #value: T;
  #loadedAt = now();
  #problem = "";

  constructor(
    private readonly load: (previous?: T) => T,
    private readonly logger: Logger,
  ) {
    this.#value = load();
  }

  get(maxAgeMs: number): T {
    if (now() - this.#loadedAt < maxAgeMs) return this.#value;
    this.#loadedAt = now();
    try {
      this.#value = this.load(this.#value);
      this.#problem = "";
    } catch (error) {
      const problem = messageOf(error);
      if (problem !== this.#problem) this.logger.warn(`Keeping the previous credentials: ${problem}`);
      this.#problem = problem;
    }
    return this.#value;
  }
}

/** Supplies current certificates and authorization headers. Secrets stay in private fields, out of `inspect`. */
export class Credentials {
  readonly serverName: string | undefined;
  readonly #allowsPlaintext: boolean;
  readonly #headerMaxAgeMs: number;
  readonly #header: Reloading<string> | undefined;
  readonly #certificates: Reloading<Certificates> | undefined;
  readonly #wait: CredentialWait;
  #renewals = 0;

  /** Throws a TypeError if a file or token is unusable. */
  constructor(options: SecurityOptions, logger: Logger) {
    this.serverName = options.serverName;
    this.#allowsPlaintext = options.tls === false;
    this.#headerMaxAgeMs = typeof options.token === "function" ? 0 : FILE_MAX_AGE_MS;
    if (options.tls)
      this.#certificates = new Reloading<Certificates>((previous) => loadCertificates(options, previous), logger);
    if (options.token ?? options.tokenFile ?? options.user) this.#header = new Reloading(headerLoader(options), logger);
    this.#wait = new CredentialWait(sourceOf(options), logger);
  }

  /** Returns the value of the `authorization` header, if there is one. */
  header(): string | undefined {
    return this.#header?.get(this.#headerMaxAgeMs);
  }

  /** Returns what a new connection should use, or nothing for plaintext. */
  certificates(): Certificates | undefined {
    return this.#certificates?.get(0);
  }

  /** Explains why the credentials must not be sent to `endpoint`, if that is so. */
  exposure(endpoint: string): string | undefined {
    if (!this.#header || this.#certificates || this.#allowsPlaintext || isLoopback(endpoint)) return undefined;
    return (
      `refusing to send credentials to ${endpoint} without TLS. Set ${label("caFile")}, ` +
      `or set ${label("tls")} to true for the default CAs or to false to allow plaintext`
    );
  }

  /** Notes that a node has accepted the credentials. */
  accepted(): void {
    this.#renewals = 0;
    this.#wait.accepted();
  }

  /** Returns the last rejection of `endpoint` if it is too early to ask it again. */
  withhold(endpoint: string): QuorumqError | undefined {
    return this.#wait.withhold(endpoint, (rejected) => this.#renewals < RENEWALS_MAX && this.header() !== rejected);
  }

  /** Makes a rejection retriable if the credentials differ by now from those presented, or still may. */
  rejected(
    endpoint: string,
    error: QuorumqError,
    header: string | undefined,
    certificate: string | undefined,
  ): QuorumqError {
    const hasChanged = this.#header
      ? this.#header.get(0) !== header
      : this.certificates()?.clientCertificate !== certificate;
    // A function is limited by count. Files and certificates change only when somebody replaces them.
    const isRenewed = hasChanged && (this.#headerMaxAgeMs > 0 || this.#renewals++ < RENEWALS_MAX);
    return isRenewed ? amend(error, { retriable: true }) : this.#wait.rejected(endpoint, header, error);
  }
}

/** Names what the client rereads, or nothing if its credentials are fixed. */
function sourceOf({ token, tokenFile, password, passwordFile, certFile }: SecurityOptions): string | undefined {
  if (typeof token === "function") return "the token function";
  const path = (token ?? password) ? undefined : (tokenFile ?? passwordFile ?? certFile);
  return path && statSync(path).isFile() ? path : undefined;
}

/** Returns the system's CAs in place of those that come with Node.js, plus any that the program has added. */
function systemCas(): string[] | undefined {
  const [system, bundled] = [[...getCACertificates("system"), ...listedCas()], new Set(getCACertificates("bundled"))];
  if (system.length === 0) return undefined;
  return [...new Set([...system, ...getCACertificates("default").filter((ca) => !bundled.has(ca))])];
}

/** Node.js takes SSL_CERT_DIR for one directory, whereas OpenSSL allows a list. */
function listedCas(): string[] {
  const directories = process.env.SSL_CERT_DIR?.split(delimiter).filter(Boolean) ?? [];
  if (directories.length < 2) return [];
  return globSync(directories.map((directory) => join(directory, "*"))).flatMap((path) => {
    try {
      return readFileSync(path, "latin1").match(/-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----/g) ?? [];
    } catch {
      return []; // It is a directory, or a file that this user may not read.
    }
  });
}

function readText(name: keyof SecurityOptions, path: string): string {
  let text: string;
  try {
    text = readFileSync(path, "utf8").trim(); // This also drops a byte order mark.
  } catch (error) {
    throw new TypeError(`cannot read ${label(name)} ${path}: ${messageOf(error)}`, { cause: error });
  }
  if (text.includes("\0")) throw notUtf8(name, path); // as in UTF-16
  if (!text) throw new TypeError(`${label(name)} ${path} is empty`);
  return text;
}

function notUtf8(name: keyof SecurityOptions, path: string): TypeError {
  return new TypeError(`${label(name)} ${path} is not UTF-8 text; save it as UTF-8`);
}

function readSecret(name: keyof SecurityOptions, path: string): string {
  const secret = readText(name, path);
  // The decoder replaces invalid bytes, which only the comments of a PEM file may have.
  if (secret.includes("\ufffd")) throw notUtf8(name, path);
  if (/[\r\n]/.test(secret)) throw new TypeError(`${label(name)} ${path} must have only one line`);
  return secret;
}

function loadCertificates(options: SecurityOptions, previous: Certificates | undefined): Certificates {
  const [ca, cert, key] = (["caFile", "certFile", "keyFile"] as const).map((name) => {
    const path = options[name];
    return path && readText(name, path);
  });
  // Parsing the system's CAs would block the event loop at every connection.
  const digest = hash("sha256", JSON.stringify([ca, cert, key]));
  if (previous?.digest === digest) return previous;
  try {
    // createSecureContext silently accepts a CA file that contains no certificate.
    if (ca) new X509Certificate(ca);
    const context = createSecureContext({ ca: ca ?? systemCas(), cert, key, allowPartialTrustChain: true });
    return { context, clientCertificate: cert, digest };
  } catch (error) {
    const paths = [options.caFile, options.certFile, options.keyFile].filter(Boolean).join(", ");
    throw new TypeError(`cannot use the certificate files ${paths}: ${messageOf(error)}`, { cause: error });
  }
}

function headerLoader({ user, password, passwordFile, token, tokenFile }: SecurityOptions): () => string {
  if (user) {
    const load = passwordFile ? fileLoader("passwordFile", passwordFile) : () => password ?? "";
    return () => `Basic ${Buffer.from(`${user}:${load()}`).toString("base64")}`;
  }
  const load = tokenFile ? fileLoader("tokenFile", tokenFile) : () => evaluate(token);
  return () => {
    const value = load();
    if (typeof value === "string" && /^[!-~]{1,15000}$/.test(value.trim())) return `Bearer ${value.trim()}`;
    throw new TypeError(`${tokenFile ?? label("token")} must give 1 to 15,000 printable ASCII characters, no spaces`);
  };
}

function fileLoader(name: keyof SecurityOptions, path: string): () => string {
  const first = readSecret(name, path);
  // A pipe, as in `<(command)`, can be read only once.
  return statSync(path).isFile() ? () => readSecret(name, path) : () => first;
}

function evaluate(token: SecurityOptions["token"]): unknown {
  try {
    return typeof token === "function" ? token() : token;
  } catch (error) {
    // The original message may quote a secret.
    throw new TypeError(`the token function threw ${error instanceof Error ? error.name : typeof error}`);
  }
}
