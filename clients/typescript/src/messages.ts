// Builds and unpacks the messages of the administration and routing calls.

import { create, type DescMessage, type MessageInitShape } from "@bufbuild/protobuf";
import { reflect } from "@bufbuild/protobuf/reflect";
import { failure, messageOf } from "./failures.js";

const PAGE_SIZE = 1000;

/** The fields of a configuration message. Its 64-bit fields also take plain numbers. */
export type Settings<Config> = {
  [Field in keyof Config as Exclude<Field, `$${string}`>]?: NonNullable<Config[Field]> extends bigint
    ? bigint | number
    : Config[Field];
};

/** @internal Rejects misspelled settings, which would otherwise be ignored, and values that do not fit their fields. */
export function toConfig<T extends DescMessage>(schema: T, settings: object): MessageInitShape<T> {
  const config = create(schema);
  const fields = reflect(schema, config);
  for (const [name, value] of Object.entries(settings) as [string, unknown][]) {
    if (value === undefined || name.startsWith("$")) continue;
    const field = schema.fields.find(({ localName }) => localName === name);
    if (!field) throw new TypeError(`${schema.name} has no setting ${name}`);
    try {
      fields.set(field, value);
    } catch (error) {
      throw new TypeError(`${name}: ${messageOf(error)}`, { cause: error });
    }
  }
  return config;
}

/** @internal Returns the enum value that a name stands for. Other values pass unchanged. */
export function choice<T>(name: string, value: string | T, values: Record<string, T>): T {
  if (typeof value !== "string") return value;
  if (Object.hasOwn(values, value)) return values[value] as T;
  throw new RangeError(`${name} must be one of ${Object.keys(values).join(", ")}, not ${value}`);
}

/** @internal Returns all pages of a listing. */
export async function allPages<Page extends { nextPageToken: string }>(
  fetch: (page: { pageSize: number; pageToken: string }) => Promise<Page>,
): Promise<Page[]> {
  const pages = [await fetch({ pageSize: PAGE_SIZE, pageToken: "" })];
  for (let pageToken; (pageToken = pages.at(-1)?.nextPageToken);)
    pages.push(await fetch({ pageSize: PAGE_SIZE, pageToken }));
  return pages;
}

/** @internal Returns a field that every response has. */
export function required<T>(field: T | undefined): T {
  if (field === undefined) throw failure("INTERNAL", "the node's response is incomplete", { outcomeKnown: false });
  return field;
}
