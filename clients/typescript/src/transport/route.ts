import { crc32 } from "node:zlib";
import { failure } from "../failures.js";
import { KeyHash, type TopicMetadata } from "../gen/quorumq/v1/admin_pb.js";
import type { Leader } from "../gen/quorumq/v1/errors_pb.js";

/** How a topic maps keys to partitions. */
export interface Partitioning {
  partitionCount: number;
  hashSlots: number;
  /** The partition of each slot. Without it, a slot belongs to the partition `slot % partitionCount`. */
  slotMap?: readonly number[];
  /** The topic's `key_hash` setting. */
  keyHash?: KeyHash;
}

/** Returns the partition of a key. All quorumq clients use this rule. A string is hashed as UTF-8. */
export function partitionForKey(key: Uint8Array | string, topic: Partitioning): number {
  if (topic.keyHash === KeyHash.MURMUR2) return kafkaPartition(key, topic.partitionCount);
  if (topic.keyHash === KeyHash.CRC32) return crc32(key) % topic.partitionCount;
  const slot = crc32(key) % topic.hashSlots;
  return topic.slotMap?.[slot] ?? slot % topic.partitionCount;
}

const MURMUR_SEED = 0x9747b28c;
const MURMUR_FACTOR = 0x5bd1e995;

/** @internal Returns the partition that Kafka's Java client chooses for a key, by its murmur2 hash. */
export function kafkaPartition(key: Uint8Array | string, partitionCount: number): number {
  const bytes = Buffer.from(key);
  const restBytes = bytes.length % 4;
  const wholeBytes = bytes.length - restBytes;
  let hash = MURMUR_SEED ^ bytes.length;
  for (let at = 0; at < wholeBytes; at += 4) {
    const word = Math.imul(bytes.readInt32LE(at), MURMUR_FACTOR);
    hash = Math.imul(hash, MURMUR_FACTOR) ^ Math.imul(word ^ (word >>> 24), MURMUR_FACTOR);
  }
  if (restBytes > 0) hash = Math.imul(hash ^ bytes.readUIntLE(wholeBytes, restBytes), MURMUR_FACTOR);
  hash = Math.imul(hash ^ (hash >>> 13), MURMUR_FACTOR);
  return ((hash ^ (hash >>> 15)) & 0x7fffffff) % partitionCount;
}

/** @internal What is known about a topic's limits and leaders. */
export class Route {
  /** The hash with which a producer places keys while the topic sets none. */
  defaultKeyHash = KeyHash.QUORUMQ;
  readonly #leaders = new Map<number, Leader>();

  /** `name` is the topic's name as the program gave it. */
  constructor(
    readonly name: string,
    public metadata: TopicMetadata,
  ) {
    this.update(metadata);
  }

  /** Adopts newer metadata, unless it describes another topic of the same name. Requests report that case. */
  update(metadata: TopicMetadata): void {
    if (metadata.topicId !== this.metadata.topicId) return;
    if (metadata.partitionEpoch >= this.metadata.partitionEpoch) this.metadata = metadata;
    for (const { partition, leader } of metadata.partitions) this.learn(partition, leader);
  }

  /** Notes a partition's leader, unless a later one is known. */
  learn(partition: number, leader: Leader | undefined): void {
    if (leader?.clientEndpoint && leader.leaderEpoch >= (this.leader(partition)?.leaderEpoch ?? 0n)) {
      this.#leaders.set(partition, leader);
    }
  }

  leader(partition: number): Leader | undefined {
    return this.#leaders.get(partition);
  }

  /** Returns the address of the node that leads the most partitions, which has the least to forward. */
  mainLeader(): string | undefined {
    const counts = new Map<string, number>();
    for (const { clientEndpoint } of this.#leaders.values()) {
      // The random fraction spreads clients over nodes that lead equally many.
      counts.set(clientEndpoint, (counts.get(clientEndpoint) ?? Math.random()) + 1);
    }
    return [...counts].sort((a, b) => b[1] - a[1])[0]?.[0];
  }

  /** Returns `partition` if the topic has it, and throws otherwise. */
  checkPartition(partition: number): number {
    if (!Number.isInteger(partition)) throw new TypeError(`a partition must be an integer, not ${partition}`);
    if (partition >= 0 && partition < this.metadata.partitionCount) return partition;
    throw failure("PARTITION_NOT_FOUND", `topic ${this.name} has no partition ${partition}`);
  }
}
