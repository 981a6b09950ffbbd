package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.github.luben.zstd.Zstd;
import com.github.luben.zstd.ZstdException;
import com.google.protobuf.InvalidProtocolBufferException;
import io.quorumq.v1.Codec;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.Record;
import io.quorumq.v1.RecordBatch;
import io.quorumq.v1.RecordList;
import java.lang.reflect.Type;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import tools.jackson.core.type.TypeReference;

/** A record as it is stored in a partition. */
public sealed class StoredRecord permits LeasedRecord {
  final Record record;
  private final Values values;
  private final String topic;
  private final int partition;
  private final long offset;
  private final long appendTimeMs;

  StoredRecord(
      Values values, String topic, int partition, long offset, long appendTimeMs, Record record) {
    this.values = values;
    this.topic = topic;
    this.partition = partition;
    this.offset = offset;
    this.appendTimeMs = appendTimeMs;
    this.record = record;
  }

  StoredRecord(StoredRecord other) {
    this(
        other.values, other.topic, other.partition, other.offset, other.appendTimeMs, other.record);
  }

  /** Returns the records of a delivery in order. Throws CorruptException if it cannot be read. */
  static List<StoredRecord> decode(Values values, String topic, Delivery delivery) {
    RecordBatch batch = delivery.getBatch();
    List<Record> records =
        (batch.hasCompressed() ? decompress(batch) : batch.getRecords()).getRecordsList();
    boolean dense = batch.getOffsetDeltasCount() == 0;
    if (records.size() != batch.getRecordCount()
        || (!dense && batch.getOffsetDeltasCount() != records.size())) {
      throw Errors.rejected("CORRUPT", "a batch contradicts its record count");
    }
    List<StoredRecord> decoded = new ArrayList<>(records.size());
    for (int index = 0; index < records.size(); index++) {
      long offset =
          delivery.getBaseOffset()
              + (dense ? index : Integer.toUnsignedLong(batch.getOffsetDeltas(index)));
      decoded.add(
          new StoredRecord(
              values,
              topic,
              delivery.getPartition(),
              offset,
              delivery.getAppendTimeMs(),
              records.get(index)));
    }
    return decoded;
  }

  private static RecordList decompress(RecordBatch batch) {
    int size = batch.getUncompressedBytes();
    if (batch.getCodec() != Codec.CODEC_ZSTD || size <= 0 || size > 64 << 20) {
      throw Errors.rejected("CORRUPT", "a batch has an unknown codec or an impossible size");
    }
    try {
      byte[] plain = new byte[size];
      if (Zstd.decompress(plain, batch.getCompressed().toByteArray()) != size) {
        throw Errors.rejected("CORRUPT", "a batch is smaller than its declared size");
      }
      return RecordList.parseFrom(plain);
    } catch (ZstdException | InvalidProtocolBufferException e) {
      throw Errors.rejected("CORRUPT", "a batch cannot be decompressed: " + e.getMessage());
    }
  }

  /** Returns the topic's name as the program gave it. */
  public String topic() {
    return topic;
  }

  /** Returns the partition. */
  public int partition() {
    return partition;
  }

  /** Returns the offset within the partition. */
  public long offset() {
    return offset;
  }

  /** Returns a copy of the key, or null if the record has none. */
  public byte[] key() {
    return record.hasKey() ? record.getKey().toByteArray() : null;
  }

  /** Returns the key as UTF-8 text, or null if the record has none. */
  public String keyAsString() {
    return record.hasKey() ? record.getKey().toStringUtf8() : null;
  }

  /** Returns a copy of the value, or null for a tombstone. */
  public byte[] value() {
    return record.hasValue() ? record.getValue().toByteArray() : null;
  }

  /**
   * Decodes the value. It is the body itself as {@code byte[]}, UTF-8 as {@code String}, and
   * ignored as {@code Void}. The client's codec creates all other types.
   *
   * @throws InvalidBodyException if the body does not fit the type, or is null
   */
  public <T> T valueAs(Class<T> type) {
    return decode(type);
  }

  /** Decodes the value as a generic type. An {@code Optional} is empty for a null value. */
  public <T> T valueAs(TypeReference<T> type) {
    return decode(type.getType());
  }

  @SuppressWarnings("unchecked") // The caller has the class or the reference that names T.
  <T> T decode(Type type) {
    return (T) values.decode(record, type);
  }

  /** Returns the value as UTF-8 text, or null for a tombstone. */
  public String valueAsString() {
    return record.hasValue() ? record.getValue().toStringUtf8() : null;
  }

  /** Returns all headers in order. */
  public List<RecordHeader> headers() {
    return record.getHeadersList().stream().map(RecordHeader::new).toList();
  }

  /** Returns the last header with this name. */
  public Optional<RecordHeader> header(String name) {
    return headers().stream()
        .filter(header -> header.name().equals(name))
        .reduce((first, last) -> last);
  }

  /** Returns the text of the last header with this name, if that holds a string or bytes. */
  public Optional<String> headerText(String name) {
    return header(name)
        .map(RecordHeader::value)
        .map(value -> value instanceof byte[] bytes ? new String(bytes, UTF_8) : value)
        .filter(String.class::isInstance)
        .map(String.class::cast);
  }

  /** Returns the producer's timestamp, or else the append time. */
  public Instant timestamp() {
    return Instant.ofEpochMilli(record.hasTimestampMs() ? record.getTimestampMs() : appendTimeMs);
  }

  /** Returns the time at which the partition stored the record. */
  public Instant appendTime() {
    return Instant.ofEpochMilli(appendTimeMs);
  }

  /** Returns the subject, which is empty if the record has none. */
  public String subject() {
    return record.getSubject();
  }

  /** Returns the priority, from 0 to 9, or up to 255 if it was published through AMQP. */
  public int priority() {
    return record.getPriority();
  }

  /** Returns the deduplication id, which is empty if the record has none. */
  public String dedupId() {
    return record.getDedupId();
  }

  /** Returns the time from which queues deliver the record, if it was delayed. */
  public Optional<Instant> deliverAt() {
    return time(
        record.getDelayMs() == 0 ? record.getDeliverAtMs() : appendTimeMs + record.getDelayMs());
  }

  /** Returns the time from which queues no longer deliver the record, if it expires. */
  public Optional<Instant> expiresAt() {
    return time(expiresAtMs());
  }

  long expiresAtMs() {
    return record.getTtlMs() == 0 ? record.getExpiresAtMs() : appendTimeMs + record.getTtlMs();
  }

  private static Optional<Instant> time(long epochMs) {
    return epochMs == 0 ? Optional.empty() : Optional.of(Instant.ofEpochMilli(epochMs));
  }

  @Override
  public String toString() {
    return topic + " partition " + partition + ", offset " + offset;
  }
}
