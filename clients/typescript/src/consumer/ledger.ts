import type { MessageInitShape } from "@bufbuild/protobuf";
import type { QuorumqError } from "../errors.js";
import type { OpaqueConsumeResponse, OpaqueDelivery } from "../gen/quorumq/v1/columns_pb.js";
import type { ConsumeRequestSchema, OpenSessionSchema } from "../gen/quorumq/v1/messaging_pb.js";
import type { HeldRecord, Settler } from "./record.js";

/** A message to the node. */
export type Command = NonNullable<MessageInitShape<typeof ConsumeRequestSchema>["command"]>;

/** The fields of the first message that let a new stream continue where the previous one ended. */
export type Resumption = Pick<MessageInitShape<typeof OpenSessionSchema> & object, "lastLeaseIds" | "lastOffsets">;

/** What a ledger needs from its consumer. */
export interface LedgerHost {
  readonly topic: string;
  /** Offers a record to the program. */
  offer(record: HeldRecord): void;
  /** Learns that the program has settled a record. */
  settled(record: HeldRecord): void;
  /** Asks for a call of `commands`, either at once or after a delay in which more settlements can gather. */
  schedule(isUrgent: boolean): void;
  /** Learns that a node has reported the leases of this many records as lost. */
  leasesLost(count: number): void;
  /** Returns the names and ids of the topic and the subscription. */
  identity(): { topic: string; topicId?: string; subscription: string; subscriptionId?: string };
  /** Ends the consumer. */
  fail(error: QuorumqError): void;
}

/** Tracks the records that a session holds, and turns the program's settlements into messages. It does no I/O. */
export interface Ledger extends Settler {
  readonly host: LedgerHost;
  /** The number of records that count against the window. */
  readonly size: number;
  /** Whether some settlement has not been confirmed yet. */
  readonly hasUnconfirmed: boolean;
  /** Whether the node has all it needs before the session is closed. */
  readonly mayClose: boolean;
  /** The last lease that has arrived from each partition of a queue. */
  readonly lastLeaseIds?: Resumption["lastLeaseIds"];
  /** Takes the new records of a delivery. Throws if they cannot be decoded. */
  deliver(delivery: OpaqueDelivery): void;
  /** Takes any other event. */
  handle(event: OpaqueConsumeResponse["event"]): void;
  /** Learns that a transaction has acknowledged a record. */
  committedElsewhere(record: HeldRecord): void;
  /** Returns the messages that are due. */
  commands(): Command[];
  /** Prepares to repeat what the previous stream left unconfirmed. */
  resume(): Resumption;
  /** Does periodic work. */
  tick(): void;
  /** Forgets everything, because the session has ended. */
  loseAll(cause: string): void;
}
