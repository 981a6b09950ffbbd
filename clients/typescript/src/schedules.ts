import { randomUUID } from "node:crypto";
import { type CreateScheduleResponse, type ScheduleInfo, ScheduleService } from "./gen/quorumq/v1/schedules_pb.js";
import { allPages, required } from "./messages.js";
import { type CallOptions, integer, text } from "./options.js";
import { type OutgoingRecord, toMessage } from "./records/outgoing.js";
import type { Cluster } from "./transport/cluster.js";
import type { Codec } from "./values/codec.js";

/** The record of a schedule. Its `delayMs` and `ttlMs` count from each occurrence. */
export type ScheduledRecord = Omit<OutgoingRecord, "partition" | "dedupId" | "deliverAtMs" | "expiresAtMs">;

/** Publishes a record to either a topic or a named queue, after `delayMs` and then every `periodMs`. */
export interface ScheduleInit {
  topic?: string;
  queue?: string;
  /** Each occurrence is a copy of this. */
  record: ScheduledRecord;
  /** It is unique in the namespace. The default is a random one. */
  scheduleId?: string;
  /** The time until the first occurrence. The default is 0. */
  delayMs?: number;
  /** The time between occurrences. Without it, there is a single occurrence. */
  periodMs?: number;
  /** How many occurrences follow the first. By default, a period repeats without end. */
  repeat?: number;
  /** Begins the series of `delayMs`, `periodMs` and `repeat` at every matching time, as in `0 9 * * MON-FRI`. */
  cron?: string;
  /** The IANA time zone of `cron`. The default is UTC. */
  timeZone?: string;
  /**
   * Occurrences that are more overdue than this are skipped, except the latest. The default is one day, but a
   * schedule that ends skips none.
   */
  catchUpMs?: number;
}

/** The options of a schedule call. */
export interface ScheduleOptions extends CallOptions {
  /** The default is the namespace of a full topic name, if the call has one, and otherwise `default`. */
  namespace?: string;
}

/** Selects the schedules of a listing. */
export interface ListSchedulesOptions extends ScheduleOptions {
  /** Covers every namespace. */
  allNamespaces?: boolean;
  /** Only ids that begin with this. */
  prefix?: string;
  /** Only the schedules that publish to this topic, or to a queue on it. */
  topic?: string;
  /** Only the schedules of this named queue. */
  queue?: string;
  /** Only the schedules whose next occurrence cannot be stored. */
  onlyBlocked?: boolean;
  /** Includes the records that the caller may see. */
  withRecords?: boolean;
}

const rpc = ScheduleService.method;

const FIELDS: Record<keyof ScheduleInit, true> = {
  topic: true,
  queue: true,
  record: true,
  scheduleId: true,
  delayMs: true,
  periodMs: true,
  repeat: true,
  cron: true,
  timeZone: true,
  catchUpMs: true,
};

/** Manages schedules, which publish a record later or repeatedly. Calls are retried. */
export class Schedules {
  readonly #cluster: Cluster;
  readonly #codec: Codec;

  /** @internal */
  constructor(cluster: Cluster, codec: Codec) {
    this.#cluster = cluster;
    this.#codec = codec;
  }

  /**
   * Creates a schedule, and resolves when it is durable. A call that repeats a `scheduleId` changes nothing, and
   * rejects with `AlreadyExistsError` if the other fields differ.
   */
  async create(
    schedule: ScheduleInit,
    options: ScheduleOptions = {},
  ): Promise<CreateScheduleResponse & { schedule: ScheduleInfo }> {
    // With a misspelled timing, the record would be published at once.
    const unknown = Object.keys(schedule).find((name) => !Object.hasOwn(FIELDS, name));
    if (unknown !== undefined) throw new TypeError(`a schedule has no field ${unknown}`);
    const request = {
      namespace: options.namespace,
      // The client chooses the id, so that a retry finds the schedule of an attempt whose response was lost.
      scheduleId: text("scheduleId", schedule.scheduleId ?? randomUUID(), 1, 255),
      target: targetOf(schedule),
      record: recordOf(schedule.record, this.#codec),
      timing: timingOf(schedule),
    };
    const response = await this.#cluster.call(rpc.createSchedule, request, options);
    return { ...response, schedule: required(response.schedule) };
  }

  /** Lists the unfinished schedules, ordered by namespace and id. */
  async list(options: ListSchedulesOptions = {}): Promise<ScheduleInfo[]> {
    const { namespace, allNamespaces, prefix, topic, queue, onlyBlocked, withRecords } = options;
    const request = { namespace, allNamespaces, prefix, topic, queue, onlyBlocked, withRecords };
    const pages = await allPages((page) => this.#cluster.call(rpc.listSchedules, { ...request, ...page }, options));
    return pages.flatMap((page) => page.schedules);
  }

  /**
   * Ends a schedule. Returns false if there was none, as after an attempt whose response was lost. Occurrences that
   * are being stored at this moment may still arrive.
   */
  async cancel(scheduleId: string, options: ScheduleOptions = {}): Promise<boolean> {
    const request = { namespace: options.namespace, scheduleId };
    return (await this.#cluster.call(rpc.cancelSchedule, request, options)).existed;
  }
}

function targetOf({ topic, queue }: ScheduleInit) {
  if (topic !== undefined && queue === undefined) return { case: "topic", value: topic } as const;
  if (queue !== undefined && topic === undefined) return { case: "queue", value: queue } as const;
  throw new TypeError("give exactly one of topic and queue");
}

function recordOf(record: OutgoingRecord, codec: Codec) {
  const message = toMessage(record, codec);
  if (record.partition !== undefined) throw new TypeError("the record of a schedule has no partition");
  return message;
}

function timingOf({ delayMs, periodMs, repeat, cron, timeZone, catchUpMs }: ScheduleInit) {
  const int64 = (name: string, value?: number) => (value === undefined ? undefined : BigInt(integer(name, value, 0)));
  if (repeat && periodMs === undefined) throw new TypeError("repeat needs periodMs");
  return {
    delayMs: int64("delayMs", delayMs),
    periodMs: int64("periodMs", periodMs),
    repeat: int64("repeat", repeat),
    endless: repeat === undefined && periodMs !== undefined,
    cron: text("cron", cron ?? "", 0, Infinity),
    timeZone: text("timeZone", timeZone ?? "", 0, Infinity),
    catchUpMs: int64("catchUpMs", catchUpMs),
  };
}
