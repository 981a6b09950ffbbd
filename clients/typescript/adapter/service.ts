import { create, fromBinary, toBinary, toJson } from "@bufbuild/protobuf";
import { Client as Stub, credentials, status as Code } from "@grpc/grpc-js";
import { QuorumqError, Runner, type RunnerContext, type Status } from "@quorumq/client";
import { SecurityService } from "@quorumq/client/proto";
import { handle } from "./consuming.js";
import { type Command, emit, fromError, type Handlers, toBytes, toHeader } from "./json.js";
import { clients, Registry } from "./objects.js";
import { fromValue, toValue, type Typed, type TypeName, TYPES } from "./values.js";

interface ServiceCommand extends Command {
  runner: string;
  value: Typed;
  dedupId?: string;
  replyTopic: string;
  replyType: TypeName;
  shutdownTimeoutMs?: number;
  handlers: { topic: string; subscription: string; type: TypeName }[];
}

const runners = new Registry<{ runner: Runner; client: string }>();

async function serve(runner: string, value: Typed, context: RunnerContext): Promise<unknown> {
  const { client, record } = context;
  const { forward, reply } = await handle(runner, record, context, value);
  if (forward?.transactional) {
    await client.transaction((tx) => {
      tx.ack(record);
      return tx.send(forward.topic, { value: toValue(forward.value) });
    });
  } else if (forward) {
    await client.send(forward.topic, { value: toValue(forward.value) });
  }
  return reply && toValue(reply);
}

function fromStatus({ ready, error, consumers }: Status): object {
  const described = consumers.map((one) => ({ ...one, error: one.error && fromError(one.error) }));
  return { ready, error: error && fromError(error), consumers: described };
}

export const serviceHandlers: Handlers = {
  async "client.send"({ client, topic, value, key, headers, dedupId, timeoutMs }: ServiceCommand) {
    const record = { value: toValue(value), key: toBytes(key), headers: headers?.map(toHeader), dedupId };
    const { appendTimeMs, ...stored } = await clients.named(client).send(topic, record, { timeoutMs });
    return { ...stored, append_time_ms: appendTimeMs };
  },
  async "client.request"({ client, topic, value, replyTopic, replyType, timeoutMs }: ServiceCommand) {
    const options = { replyTopic, type: TYPES[replyType], timeoutMs };
    return { value: fromValue(await clients.named(client).request(topic, { value: toValue(value) }, options)) };
  },
  "runner.open"({ client, runner: name, handlers }: ServiceCommand) {
    const runner = new Runner();
    for (const { topic, subscription, type, ...others } of handlers) {
      const options = { ...others, type: TYPES[type] };
      runner.handle(topic, subscription, options, (value, context) => serve(name, fromValue(value), context));
    }
    runners.set(name, { runner, client });
  },
  "runner.run"({ runner: name, shutdownTimeoutMs }: ServiceCommand) {
    const { runner, client } = runners.named(name);
    return runner.run({ client: clients.named(client), shutdownTimeoutMs });
  },
  "runner.stop": ({ runner }: ServiceCommand) => runners.named(runner).runner.stop(),
  "client.status": async ({ client }: Command) => fromStatus(await clients.named(client).status()),
  async "client.watch_status"({ client }: Command) {
    for await (const status of clients.named(client).watchStatus()) {
      emit({ event: "status", consumer: client, status: fromStatus(status) });
    }
  },
  "client.who_am_i"({ client }: Command) {
    // The generated stubs of grpc-js are subclasses of this one.
    const stub = new Stub("", credentials.createInsecure(), { channelOverride: clients.named(client).channel });
    const { input, output, name } = SecurityService.method.whoAmI;
    const serialize = () => Buffer.from(toBinary(input, create(input)));
    const deserialize = (bytes: Buffer) => toJson(output, fromBinary(output, bytes));
    return new Promise((resolve, reject) => {
      stub.makeUnaryRequest(`/${SecurityService.typeName}/${name}`, serialize, deserialize, {}, (error, response) => {
        if (error) reject(new QuorumqError(error.message, { reason: Code[error.code] }));
        else resolve(response);
      });
    });
  },
};
