import { toJson } from "@bufbuild/protobuf";
import type { ScheduleInit } from "@quorumq/client";
import * as proto from "@quorumq/client/proto";
import { type Command, type Handlers, toOutgoing } from "./json.js";
import { clients } from "./objects.js";

type ScheduleCommand = Command & Omit<ScheduleInit, "record"> & { scheduleId: string; namespace?: string };

const schedules = ({ client }: ScheduleCommand) => clients.named(client).schedules;

export const scheduleHandlers: Handlers = {
  async "schedules.create"(c: ScheduleCommand) {
    const { topic, queue, scheduleId, delayMs, periodMs, repeat, cron, timeZone, catchUpMs } = c;
    const timing = { delayMs, periodMs, repeat, cron, timeZone, catchUpMs };
    const schedule = { topic, queue, scheduleId, record: toOutgoing(c.record), ...timing };
    return toJson(proto.CreateScheduleResponseSchema, await schedules(c).create(schedule, c));
  },
  async "schedules.list"(c: ScheduleCommand) {
    const found = await schedules(c).list(c.namespace === "*" ? { ...c, namespace: "", allNamespaces: true } : c);
    return { schedules: found.map((info) => toJson(proto.ScheduleInfoSchema, info)) };
  },
  "schedules.cancel": async (c: ScheduleCommand) => ({ existed: await schedules(c).cancel(c.scheduleId, c) }),
};
