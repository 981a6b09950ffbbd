import { QuorumqError } from "@quorumq/client";
import { DevCluster, type DevClusterOptions } from "@quorumq/client/testing";
import type { Command, Handlers } from "./json.js";
import { clients, Registry } from "./objects.js";

type DevCommand = Command & DevClusterOptions & { dev: string };

const clusters = new Registry<DevCluster>();

export const devHandlers: Handlers = {
  async "dev.open"(command: DevCommand) {
    const cluster = await DevCluster.start(command).catch((error: unknown) => {
      throw new QuorumqError((error as Error).message, { reason: "" });
    });
    clusters.set(command.dev, cluster);
    return { servers: cluster.servers };
  },
  async "dev.connect"({ dev, client }: DevCommand) {
    clients.set(client, await clusters.named(dev).connect());
  },
  "dev.close": ({ dev }: DevCommand) => clusters.named(dev).close(),
};
