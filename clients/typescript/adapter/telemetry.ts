import type { Telemetry } from "@quorumq/client";
import type { Command, Handlers } from "./json.js";
import { Registry } from "./objects.js";

const reports = new Registry<() => Promise<object>>();

/** Returns the telemetry of a client. Loading the SDK takes long, so other clients do without it. */
export async function recordTelemetry(client: string): Promise<Telemetry> {
  const { telemetry, report } = (await import("./sdk.js")).inMemory();
  reports.set(client, report);
  return telemetry;
}

export const telemetryHandlers: Handlers = {
  "client.telemetry": ({ client }: Command) => reports.named(client)(),
};
