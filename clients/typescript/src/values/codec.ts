/** Converts the values of a program that are not bytes, strings or null. The default is `jsonCodec`. */
export interface Codec {
  /** Returns the body for a value, or throws if the format cannot carry it. A string is sent as UTF-8. */
  encode(value: unknown): Uint8Array | string;
  /**
   * Returns the value of a body, or throws if the body is invalid. `type` is what the handler or request has named. If
   * it is a Standard Schema, the library validates the result with it.
   */
  decode(body: Buffer, type: object | undefined): unknown;
}

/** @internal Returns whether a value is a body as it is, and so needs no codec. */
export function isBody(value: unknown): value is Uint8Array | string | null | undefined {
  return value instanceof Uint8Array || typeof value === "string" || value === undefined || value === null;
}

/** @internal Returns the body for any value. */
export function bodyOf(value: unknown, codec: Codec): Uint8Array | string | null | undefined {
  if (isBody(value)) return value;
  const body: unknown = codec.encode(value);
  if (body instanceof Uint8Array || typeof body === "string") return body;
  throw new TypeError(`the codec must return a string or a Uint8Array, not ${typeof body}`);
}
