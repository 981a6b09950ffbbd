// The values of a program, which the adapter protocol calls TYPED.

import type { Codec } from "@quorumq/client";
import { z } from "zod";

const Order = z.object({ id: z.string(), cents: z.union([z.int(), z.int64()]) });
type Order = z.infer<typeof Order>;

export const TYPES = { order: Order, text: "text", bytes: "bytes" } as const;
export type TypeName = keyof typeof TYPES;

export interface Typed {
  order?: { id: string; cents: string };
  text?: string;
  bytes?: string;
}

export const csvCodec: Codec = {
  encode: (value) => `${(value as Order).id},${(value as Order).cents}`,
  decode(body) {
    const [id, cents] = body.toString().split(",");
    if (cents === undefined) throw new SyntaxError("an order has two columns");
    return { id, cents: BigInt(cents) };
  },
};

export function toValue({ order, text, bytes }: Typed): unknown {
  if (order) return { id: order.id, cents: BigInt(order.cents) };
  return bytes === undefined ? (text ?? null) : Buffer.from(bytes, "base64");
}

export function fromValue(value: Order | string | Buffer): Typed {
  if (typeof value === "string") return { text: value };
  if (value instanceof Uint8Array) return { bytes: value.toString("base64") };
  return { order: { id: value.id, cents: value.cents.toString() } };
}
