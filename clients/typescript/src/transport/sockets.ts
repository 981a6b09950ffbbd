import { connect as connectHttp2 } from "node:http2";
import { isIP, type Socket } from "node:net";
import { checkServerIdentity, type ConnectionOptions, connect as connectTls, type PeerCertificate } from "node:tls";
import { CallCredentials, ChannelCredentials, type experimental } from "@grpc/grpc-js";
import type { Certificates, Credentials } from "./credentials.js";
import { hostOf, label } from "./settings.js";

const PROBE_TIMEOUT_MS = 1000;

/** Node.js would match `node*.example`, which RFC 9525 forbids. An empty name keeps it from using the common name. */
function withoutPartialWildcards(certificate: PeerCertificate): PeerCertificate {
  const subjectaltname = certificate.subjectaltname?.replace(/DNS:(?!\*\.)[^,"]*\*[^,"]*/g, "DNS:");
  return { ...certificate, subjectaltname };
}

/**
 * Sets up the sockets of one gRPC channel, through the extension point that grpc-js offers for credentials. The stock
 * credentials cannot reload certificates, report why a handshake failed, or close a socket whose peer is unresponsive.
 */
export class Sockets extends ChannelCredentials {
  readonly #open = new Set<Socket>();
  #certificates: Certificates | undefined;
  #attempt: { socket: Socket; port?: number; problem?: string } | undefined;
  #isDestroyed = false;

  constructor(
    private readonly endpoint: string,
    private readonly credentials: Credentials,
  ) {
    super();
    this.#certificates = credentials.certificates();
  }

  /** The client certificate of the latest connection. */
  get clientCertificate(): string | undefined {
    return this.#certificates?.clientCertificate;
  }

  /** A count that changes whenever the node sends anything, even a part of a message. */
  get bytesRead(): number {
    return [...this.#open].reduce((sum, socket) => sum + socket.bytesRead, 0);
  }

  destroy(): void {
    this.#isDestroyed = true;
    for (const socket of this.#open) socket.destroy();
  }

  /** Returns the cause and remedy if the TLS settings are why the latest connection failed. */
  async diagnose(): Promise<string | undefined> {
    const attempt = this.#attempt;
    if (!attempt || attempt.problem) return attempt?.problem;
    // A node that is merely slow has not closed the socket, and a probe must not bypass a proxy.
    if (!attempt.socket.destroyed || !this.endpoint.endsWith(`:${attempt.port ?? ""}`)) return undefined;
    // Many peers just hang up. So does a node that is stopping, so a setting is blamed only if another one works and
    // the client's own then fails again. These probes carry no requests, tokens or passwords.
    const own = this.#certificates && this.#tlsOptions(this.#certificates);
    let problem: string | undefined;
    if (await this.#answers({ rejectUnauthorized: false })) {
      if (!own) problem = `${this.endpoint} requires TLS. Set ${label("caFile")} to the cluster's CA certificate`;
      else if (this.clientCertificate) problem = this.#certificateRejected();
    } else if (own && (await this.#answers(undefined))) {
      problem = this.#notTls();
    }
    return problem && !(await this.#answers(own)) ? problem : undefined;
  }

  override _isSecure(): boolean {
    return this.#certificates !== undefined;
  }

  override _equals(other: ChannelCredentials): boolean {
    return other === this;
  }

  override _createSecureConnector(): experimental.SecureConnector {
    return {
      connect: (socket) => this.#connect(socket),
      waitForReady: () => Promise.resolve(),
      getCallCredentials: () => CallCredentials.createEmpty(),
      destroy: () => undefined,
    };
  }

  #connect(tcp: Socket): Promise<experimental.SecureConnectResult> {
    if (this.#isDestroyed) return Promise.reject(new Error("the channel is closed"));
    const port = tcp.remotePort;
    const certificates = (this.#certificates = this.credentials.certificates());
    const tls = certificates && connectTls({ ...this.#tlsOptions(certificates), socket: tcp, ALPNProtocols: ["h2"] });
    const socket = tls ?? tcp;
    const attempt = (this.#attempt = { socket, port, problem: undefined as string | undefined });
    // grpc-js keeps the process alive while any stream is open, even the stream of an idle producer. Instead, the
    // timers of pending calls, records, readers and consumers do that.
    socket.unref();
    socket.ref = () => socket;
    this.#open.add(socket);
    socket.once("close", () => this.#open.delete(socket));
    if (!tls) return Promise.resolve({ socket, secure: false });
    return new Promise((resolve, reject) => {
      tls.once("secureConnect", () => resolve({ socket, secure: true }));
      tls.once("close", () => reject(new Error("the connection was closed during the TLS handshake")));
      tls.on("error", (error: NodeJS.ErrnoException) => {
        attempt.problem ??= this.#explain(error, Boolean(tls.authorizationError));
        reject(error);
      });
    });
  }

  #tlsOptions({ context }: Certificates): ConnectionOptions {
    const name = this.credentials.serverName ?? hostOf(this.endpoint);
    return {
      secureContext: context,
      rejectUnauthorized: true,
      servername: isIP(name) ? undefined : name,
      checkServerIdentity: (_, certificate) => checkServerIdentity(name, withoutPartialWildcards(certificate)),
    };
  }

  #explain({ code = "", message }: NodeJS.ErrnoException, isUnverified: boolean): string | undefined {
    const subject = `the certificate of ${this.endpoint}`;
    if (code === "ERR_TLS_CERT_ALTNAME_INVALID") {
      const name = this.credentials.serverName ?? hostOf(this.endpoint);
      return `${subject} is not valid for the host name "${name}". Use a name it lists, or set ${label("serverName")}`;
    }
    if (/^CERT_(HAS_EXPIRED|NOT_YET_VALID)$/.test(code)) {
      return `${subject} or of its CA is outside its validity period (${message}). Renew it, or correct the clock`;
    }
    if (isUnverified) return `${subject} is not signed by a trusted CA (${message}). Check ${label("caFile")}`;
    if (/WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE/.test(code)) return this.#notTls();
    return /ALERT_(UNKNOWN_CA|\w*CERTIFICATE)/.test(code) ? this.#certificateRejected() : undefined;
  }

  #notTls(): string {
    return `${this.endpoint} does not use TLS. Check the port, enable TLS on the node, or set ${label("tls")} to false`;
  }

  #certificateRejected(): string {
    return this.clientCertificate
      ? `${this.endpoint} rejected the client certificate. Use a current one that the cluster's CA has signed`
      : `${this.endpoint} requires a client certificate. Set ${label("certFile")} and its key`;
  }

  /** Returns whether the endpoint acknowledges the settings of an HTTP/2 connection. */
  async #answers(tls: ConnectionOptions | undefined): Promise<boolean> {
    if (this.#isDestroyed) return false;
    const session = connectHttp2(`${tls ? "https" : "http"}://${this.endpoint}`, tls);
    const timer = setTimeout(() => session.destroy(), PROBE_TIMEOUT_MS);
    const answers = await new Promise<boolean>((resolve) => {
      session.once("localSettings", () => resolve(true));
      session.once("close", () => resolve(false));
      session.on("error", () => resolve(false));
    });
    clearTimeout(timer);
    session.destroy();
    return answers;
  }
}
