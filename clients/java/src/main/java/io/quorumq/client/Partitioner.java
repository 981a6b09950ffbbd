package io.quorumq.client;

import io.quorumq.v1.KeyHash;
import io.quorumq.v1.Record;
import io.quorumq.v1.TopicMetadata;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.zip.CRC32;

/** Maps keys to partitions, by the same rule as every other quorumq client. */
public final class Partitioner {
  private static final int MURMUR_SEED = 0x9747b28c;
  private static final int MURMUR_FACTOR = 0x5bd1e995;

  private Partitioner() {}

  /** Returns what is hashed instead of a key: the message group, or else the dedup id, or null. */
  static byte[] groupOrDedupId(Record record) {
    for (int index = 0; index < record.getHeadersCount(); index++) {
      var header = record.getHeaders(index);
      if (header.hasValue() && header.getName().equals("JMSXGroupID")) {
        return header.getValue().toByteArray();
      }
    }
    return record.getDedupId().isEmpty() ? null : record.getDedupIdBytes().toByteArray();
  }

  /** Returns the partition that Kafka's Java client chooses for a key, by its murmur2 hash. */
  static int kafkaPartition(byte[] key, int partitions) {
    ByteBuffer rest = ByteBuffer.wrap(key).order(ByteOrder.LITTLE_ENDIAN);
    int hash = MURMUR_SEED ^ key.length;
    while (rest.remaining() >= Integer.BYTES) {
      int word = rest.getInt() * MURMUR_FACTOR;
      hash = hash * MURMUR_FACTOR ^ (word ^ word >>> 24) * MURMUR_FACTOR;
    }
    if (rest.hasRemaining()) {
      for (int shift = 0; rest.hasRemaining(); shift += Byte.SIZE) {
        hash ^= Byte.toUnsignedInt(rest.get()) << shift;
      }
      hash *= MURMUR_FACTOR;
    }
    hash = (hash ^ hash >>> 13) * MURMUR_FACTOR;
    return ((hash ^ hash >>> 15) & Integer.MAX_VALUE) % partitions;
  }

  /** Returns the partition of a key in the topic that the metadata describes. */
  public static int partition(byte[] key, TopicMetadata topic) {
    if (topic.getKeyHash() == KeyHash.KEY_HASH_MURMUR2) {
      return kafkaPartition(key, topic.getPartitionCount());
    }
    CRC32 crc = new CRC32();
    crc.update(key);
    if (topic.getKeyHash() == KeyHash.KEY_HASH_CRC32) {
      return (int) (crc.getValue() % topic.getPartitionCount());
    }
    int slot = (int) (crc.getValue() % topic.getHashSlots());
    return topic.getSlotMapCount() == 0 ? slot % topic.getPartitionCount() : topic.getSlotMap(slot);
  }
}
