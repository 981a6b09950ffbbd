import { isUtf8 } from "node:buffer";
import type { DescMessage, MessageShape } from "@bufbuild/protobuf";
import { failure, messageOf } from "../failures.js";
import type { Codec } from "./codec.js";
import { jsonCodec, textOf } from "./json.js";
import { describeIssues, isSchema, type StandardSchema, tryToValidate, validate, type Validation } from "./schema.js";

/** What a body is decoded to: bytes, text, the output of a Standard Schema, or a type that the client's codec knows. */
export type BodyType = "bytes" | "text" | object;

/** The TypeScript type of the values of a `BodyType`. */
export type Decoded<Type extends BodyType> = Type extends "bytes"
  ? Buffer
  : Type extends "text"
    ? string
    : Type extends StandardSchema
      ? NonNullable<Type["~standard"]["types"]>["output"]
      : Type extends DescMessage
        ? MessageShape<Type>
        : unknown;

/** @internal Returns the value of a body or a promise of it, and fails with `INVALID_BODY`. */
export type Decoder = (body: Buffer | null) => unknown;

/** @internal Throws a TypeError for an unusable type, which would otherwise make every body invalid. */
export function decoderFor(type: unknown, codec: Codec): Decoder {
  if (type === "bytes") return present;
  if (type === "text") return (body) => read(present(body), textOf);
  if (type === undefined) return (body) => body && read(body, (bytes) => codec.decode(bytes, undefined));
  // The schemas of ArkType are functions.
  const isObject = (typeof type === "object" && type !== null) || typeof type === "function";
  if (isObject && isSchema(type)) return (body) => decodeValid(body, type, codec);
  if (isObject && codec !== jsonCodec) return (body) => read(present(body), (bytes) => codec.decode(bytes, type));
  throw new TypeError(`type must be "bytes", "text", a Standard Schema, or a type of the client's own codec`);
}

/** A string is sent without quotes, so a schema that takes strings gets the text of the body, even if that is JSON. */
async function decodeValid(body: Buffer | null, schema: StandardSchema, codec: Codec): Promise<unknown> {
  let value: unknown;
  try {
    value = body && codec.decode(body, schema);
  } catch (error) {
    return valueOf((await validText(body, schema)) ?? { issues: [{ message: messageOf(error) }] });
  }
  if (typeof value === "string") return valueOf((await validText(body, schema)) ?? (await validate(schema, value)));
  const result = await validate(schema, value);
  return result.issues ? valueOf((await validText(body, schema)) ?? result) : result.value;
}

async function validText(body: Buffer | null, schema: StandardSchema): Promise<Validation | undefined> {
  return body && isUtf8(body) ? tryToValidate(schema, body.toString()) : undefined;
}

function valueOf(result: Validation): unknown {
  if (result.issues) throw failure("INVALID_BODY", describeIssues(result.issues));
  return result.value;
}

function present(body: Buffer | null): Buffer {
  if (body === null) throw failure("INVALID_BODY", "body: the value is null");
  return body;
}

function read(body: Buffer, convert: (body: Buffer) => unknown): unknown {
  try {
    return convert(body);
  } catch (error) {
    throw failure("INVALID_BODY", `body: ${messageOf(error)}`);
  }
}
