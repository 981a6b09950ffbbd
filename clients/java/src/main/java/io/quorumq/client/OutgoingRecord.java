package io.quorumq.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.protobuf.ByteString;
import com.google.protobuf.CodedOutputStream;
import io.quorumq.v1.Record;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Optional;

/** A record to send. It refers to the caller's key and value, which are copied when it is sent. */
public final class OutgoingRecord {
  static final int ANY_PARTITION = -1;
  static final int HEADERS_MAX = 1_000;

  final byte[] key;
  final byte[] value;
  final int partition;

  /** A value that awaits the codec of the client that sends it, or null. */
  final Object typedValue;

  /** Holds all other fields, so that a plain record needs no protobuf message. */
  final Record extras;

  private OutgoingRecord(
      byte[] key, byte[] value, Object typedValue, int partition, Record extras) {
    this.key = key;
    this.value = value;
    this.typedValue = typedValue;
    this.partition = partition;
    this.extras = extras;
  }

  /** Returns a record without a key. The value may be null. */
  public static OutgoingRecord of(byte[] value) {
    return of(null, value);
  }

  /** Returns a record whose value is this text in UTF-8. */
  public static OutgoingRecord of(String value) {
    return of(value == null ? null : value.getBytes(UTF_8));
  }

  /** Returns a record with a value of the program, as in {@link Builder#value(Object)}. */
  public static OutgoingRecord of(Object value) {
    return builder().value(value).build();
  }

  /** Returns a record with a key and a value. Either may be null, which differs from empty. */
  public static OutgoingRecord of(byte[] key, byte[] value) {
    return new OutgoingRecord(key, value, null, ANY_PARTITION, Record.getDefaultInstance());
  }

  /** Returns a builder for a record with headers or delivery options. */
  public static Builder builder() {
    return new Builder();
  }

  /** Returns the argument of a call that takes either a value or a record. */
  static OutgoingRecord from(Object value) {
    return value instanceof OutgoingRecord record ? record : of(value);
  }

  Builder toBuilder() {
    return new Builder(this);
  }

  OutgoingRecord withValue(byte[] body) {
    return new OutgoingRecord(key, body, null, partition, extras);
  }

  /** Returns a copy with this TTL in place of its own expiry. */
  OutgoingRecord withTtlMs(long ttlMs) {
    Record expiring = extras.toBuilder().setTtlMs(ttlMs).build();
    return new OutgoingRecord(key, value, typedValue, partition, expiring);
  }

  boolean hasDedupId() {
    return !extras.getDedupId().isEmpty();
  }

  boolean isScheduled() {
    return extras.getPriority() != 0
        || extras.getDueCase() != Record.DueCase.DUE_NOT_SET
        || extras.getExpiryCase() != Record.ExpiryCase.EXPIRY_NOT_SET;
  }

  /** Returns a copy in protocol form. */
  Record toMessage() {
    Record.Builder message = extras.toBuilder();
    if (key != null) {
      message.setKey(ByteString.copyFrom(key));
    }
    if (value != null) {
      message.setValue(ByteString.copyFrom(value));
    }
    return message.build();
  }

  /** Returns this record if it suits an exchange, which has no partitions. */
  OutgoingRecord requireRoutable() {
    Arguments.require(
        partition == ANY_PARTITION, "a record for an exchange or a named queue has no partition");
    return this;
  }

  /** Returns the size of the serialized Record message. */
  int size() {
    return (key == null ? 0 : CodedOutputStream.computeByteArraySize(Record.KEY_FIELD_NUMBER, key))
        + (value == null
            ? 0
            : CodedOutputStream.computeByteArraySize(Record.VALUE_FIELD_NUMBER, value))
        + extras.getSerializedSize();
  }

  void writeTo(CodedOutputStream output) throws IOException {
    if (key != null) {
      output.writeByteArray(Record.KEY_FIELD_NUMBER, key);
    }
    if (value != null) {
      output.writeByteArray(Record.VALUE_FIELD_NUMBER, value);
    }
    if (extras.getSerializedSize() > 0) {
      extras.writeTo(output);
    }
  }

  /** Collects the fields of a record. */
  public static final class Builder {
    private final Record.Builder extras = Record.newBuilder();
    private byte[] key;
    private byte[] value;
    private Object typedValue;
    private int partition = ANY_PARTITION;

    private Builder() {}

    private Builder(OutgoingRecord record) {
      extras.mergeFrom(record.extras);
      key = record.key;
      value = record.value;
      typedValue = record.typedValue;
      partition = record.partition;
    }

    /** Sets the key, which chooses the partition. */
    public Builder key(byte[] key) {
      this.key = key;
      return this;
    }

    /** Sets the key to this text in UTF-8. */
    public Builder key(String key) {
      return key(key.getBytes(UTF_8));
    }

    /** Sets the value. */
    public Builder value(byte[] value) {
      this.value = value;
      typedValue = null;
      return this;
    }

    /** Sets the value to this text in UTF-8. */
    public Builder value(String value) {
      return value(value == null ? null : value.getBytes(UTF_8));
    }

    /**
     * Sets a value of the program, which the client's codec converts when the record is sent. That
     * call throws IllegalArgumentException if it cannot. Bytes and text need no codec, and null or
     * an empty {@code Optional} is a null value.
     */
    public Builder value(Object value) {
      return switch (value) {
        case null -> value((byte[]) null);
        case byte[] bytes -> value(bytes);
        case String text -> value(text);
        case Optional<?> optional -> value(optional.orElse(null));
        case OutgoingRecord _, Builder _ ->
            throw new IllegalArgumentException("a record or its builder cannot be a value");
        default -> {
          this.value = null;
          typedValue = value;
          yield this;
        }
      };
    }

    /** Adds a header. A record has at most 1,000. */
    public Builder header(RecordHeader header) {
      Arguments.require(
          extras.getHeadersCount() < HEADERS_MAX, "a record has at most 1000 headers");
      extras.addHeaders(header.outgoing());
      return this;
    }

    /** Adds a text header for each entry. */
    public Builder headers(Map<String, String> headers) {
      headers.forEach((name, text) -> header(RecordHeader.of(name, text)));
      return this;
    }

    /** Chooses the partition regardless of the key. */
    public Builder partition(int partition) {
      this.partition = Arguments.within("partition", partition, 0, Integer.MAX_VALUE);
      return this;
    }

    /** Sets the time of creation. The default is the time at which the record is stored. */
    public Builder timestamp(Instant time) {
      extras.setTimestampMs(Arguments.epochMillis("timestamp", time));
      return this;
    }

    /** Sets an id that the partition stores only once within its deduplication window. */
    public Builder dedupId(String id) {
      extras.setDedupId(Arguments.text("dedupId", id, 1, 200));
      return this;
    }

    /** Sets the dot-separated words that subject filters match. */
    public Builder subject(String subject) {
      extras.setSubject(Arguments.text("subject", subject, 0, 1_000));
      return this;
    }

    /** Sets the priority in queues, from 0 (the default) to 9. */
    public Builder priority(int priority) {
      extras.setPriority(Arguments.within("priority", priority, 0, 9));
      return this;
    }

    /** Makes queues wait this long after the record is stored before they deliver it. */
    public Builder delay(Duration delay) {
      Arguments.require(!extras.hasDeliverAtMs(), "give either delay or deliverAt, not both");
      extras.setDelayMs(Arguments.within("delay", delay, Duration.ZERO, Arguments.YEAR).toMillis());
      return this;
    }

    /** Makes queues wait until this time before they deliver the record. */
    public Builder deliverAt(Instant time) {
      Arguments.require(!extras.hasDelayMs(), "give either delay or deliverAt, not both");
      extras.setDeliverAtMs(Arguments.epochMillis("deliverAt", time));
      return this;
    }

    /** Makes queues drop the record this long after it is stored. */
    public Builder ttl(Duration ttl) {
      Arguments.require(!extras.hasExpiresAtMs(), "give either ttl or expiresAt, not both");
      extras.setTtlMs(Arguments.positive("ttl", ttl).toMillis());
      return this;
    }

    /** Makes queues drop the record at this time. */
    public Builder expiresAt(Instant time) {
      Arguments.require(!extras.hasTtlMs(), "give either ttl or expiresAt, not both");
      extras.setExpiresAtMs(Arguments.epochMillis("expiresAt", time));
      return this;
    }

    /** Returns the record. */
    public OutgoingRecord build() {
      return new OutgoingRecord(key, value, typedValue, partition, extras.build());
    }
  }
}
