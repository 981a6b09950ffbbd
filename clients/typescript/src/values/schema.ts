// Validates values with a schema of any library that implements https://standardschema.dev.

/** A schema of Zod, Valibot, ArkType or another library that implements Standard Schema. */
export interface StandardSchema<Output = unknown> {
  readonly "~standard": {
    readonly version: 1;
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;
    readonly types?: { readonly output: Output } | undefined;
  };
}

/** The result of a schema. */
export type Validation<Output = unknown> =
  { readonly value: Output; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

type Container = Record<PropertyKey, unknown>;

const ISSUES_DESCRIBED_MAX = 10;
const RFC_3339 = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)$/;

/** @internal */
export function isSchema(type: object): type is StandardSchema {
  return "~standard" in type;
}

/**
 * @internal Validates a decoded value, and may change it.
 *
 * JSON does not tell a bigint from a number, or a Date from a string. The parts that the schema rejects are therefore
 * offered again as the other type, so that a schema accepts the values that a program has built from its type.
 */
export async function validate(schema: StandardSchema, value: unknown): Promise<Validation> {
  const result = await schema["~standard"].validate(value);
  if (!result.issues) return result;
  const root = { value };
  // One part can have several issues, and must be converted only once.
  const paths = new Map(result.issues.map((issue) => [keyOf(issue), pathOf(issue)]));
  const converted = [...paths.values()].filter((path) => convertPart(root, ["value", ...path]));
  if (converted.length === 0) return result;
  const again = await validateGuess(schema, root.value);
  if (!again?.issues) return again ?? result;
  // The first issues describe the body as it is, but those that a conversion has resolved are no faults.
  const unresolved = new Set(again.issues.map(keyOf));
  const issues = result.issues.filter((issue) => unresolved.has(keyOf(issue)));
  return issues.length > 0 ? { issues } : again;
}

/** @internal Returns the result for a value that is only a guess, or nothing if the schema rejects it in any way. */
export async function tryToValidate(schema: StandardSchema, guess: unknown): Promise<Validation | undefined> {
  const result = await validateGuess(schema, guess);
  return result?.issues ? undefined : result;
}

/** A schema's own checks may throw for a type that they do not expect. */
async function validateGuess(schema: StandardSchema, guess: unknown): Promise<Validation | undefined> {
  try {
    return await schema["~standard"].validate(guess);
  } catch {
    return undefined;
  }
}

/** @internal Returns a text such as `cents: expected a number; id: required`. */
export function describeIssues(issues: readonly Issue[]): string {
  const describe = (issue: Issue) => `${pathOf(issue).join(".") || "body"}: ${issue.message}`;
  return issues.slice(0, ISSUES_DESCRIBED_MAX).map(describe).join("; ");
}

function pathOf({ path = [] }: Issue): string[] {
  return Array.from(path, (segment) => String(typeof segment === "object" ? segment.key : segment));
}

function keyOf(issue: Issue): string {
  return JSON.stringify(pathOf(issue));
}

/** Replaces the part at `path` by the other value that has the same JSON, and returns whether there is one. */
function convertPart(container: unknown, [key, ...rest]: string[]): boolean {
  if (key === undefined || !hasPart(container, key)) return false;
  if (rest.length > 0) return convertPart(container[key], rest);
  const other = otherReading(container[key]);
  if (other !== undefined) container[key] = other;
  return other !== undefined;
}

function hasPart(container: unknown, key: string): container is Container {
  return typeof container === "object" && container !== null && Object.hasOwn(container, key);
}

function otherReading(part: unknown): bigint | number | Date | undefined {
  if (typeof part === "number" && Number.isSafeInteger(part)) return BigInt(part);
  if (typeof part === "bigint" && String(Number(part)) === String(part)) return Number(part);
  if (typeof part === "string" && RFC_3339.test(part) && isCalendarDay(part.slice(0, 10))) return new Date(part);
  return undefined;
}

/** A Date turns 30 February into a day of March. */
function isCalendarDay(day: string): boolean {
  return new Date(day).getUTCDate() === Number(day.slice(-2));
}
