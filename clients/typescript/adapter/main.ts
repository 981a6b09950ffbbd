// Translates the JSON commands of the conformance suite into calls of the library's public API.

import { createInterface } from "node:readline";
import { adminHandlers } from "./admin.js";
import { benchHandlers } from "./bench.js";
import { consumerHandlers } from "./consuming.js";
import { devHandlers } from "./dev.js";
import { camelCase, type Command, emit, fromError, type Handlers } from "./json.js";
import { producerHandlers } from "./producing.js";
import { readerHandlers } from "./reading.js";
import { routingHandlers } from "./routing.js";
import { scheduleHandlers } from "./schedules.js";
import { serviceHandlers } from "./service.js";
import { telemetryHandlers } from "./telemetry.js";
import { transactionHandlers } from "./transactions.js";

const handlers: Handlers = {
  ...adminHandlers,
  ...producerHandlers,
  ...readerHandlers,
  ...consumerHandlers,
  ...routingHandlers,
  ...scheduleHandlers,
  ...transactionHandlers,
  ...serviceHandlers,
  ...telemetryHandlers,
  ...devHandlers,
  ...benchHandlers,
  exit: () => process.exit(0),
};

async function execute(command: Command): Promise<void> {
  const handler = handlers[command.op];
  if (!handler) throw new Error(`unknown command ${command.op}`);
  try {
    emit({ id: command.id, ok: (await handler(command as never)) ?? {} });
  } catch (error) {
    emit({ id: command.id, error: fromError(error) });
  }
}

createInterface({ input: process.stdin })
  .on("line", (line) => void execute(camelCase(JSON.parse(line) as Command)))
  .on("close", () => process.exit(0));
