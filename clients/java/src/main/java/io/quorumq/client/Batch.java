package io.quorumq.client;

import com.github.luben.zstd.Zstd;
import com.google.protobuf.ByteString;
import com.google.protobuf.CodedInputStream;
import com.google.protobuf.CodedOutputStream;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.UnknownFieldSet;
import com.google.protobuf.UnsafeByteOperations;
import com.google.protobuf.WireFormat;
import io.quorumq.v1.Codec;
import io.quorumq.v1.Record;
import io.quorumq.v1.RecordBatch;
import io.quorumq.v1.RecordList;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.ToIntFunction;

/** Encoded records of one partition, which are stored together or not at all. */
final class Batch {
  /** The memory of a batch's own objects. */
  private static final int BATCH_OVERHEAD = 512;

  /** The memory of a record's future and its slot in a growing list. */
  private static final int RECORD_OVERHEAD = 40;

  /** Orders batches for flushes. The pieces of a split batch share its number. */
  final long number;

  final long createdAt;

  long baseSequence;
  long sentAt;
  boolean inFlight;

  /** Whether some attempt may have stored the batch, or may yet. */
  boolean inDoubt;

  /** Whether an attempt may have ended at a proxy's body limit. */
  boolean wasCut;

  /** Whether the last attempt ended with STALE_PARTITIONS. */
  boolean stale;

  /** Whether all earlier batches were acknowledged when this one was last sent. */
  boolean wasFirst;

  /** Why no node will ever accept the batch as it is, or null. */
  QuorumqException rejection;

  /** The indexes of the records that must stay in this partition. */
  BitSet pinned = new BitSet(0);

  private List<CompletableFuture<SendResult>> futures = new ArrayList<>();
  private byte[] bytes = new byte[0];
  private int size;
  private int count;
  private int countMax = 100_000;

  Batch(long number, long createdAt) {
    this.number = number;
    this.createdAt = createdAt;
  }

  /** Returns the size of a record as an element of a RecordList. */
  static int framedSize(int recordSize) {
    return 1 + CodedOutputStream.computeUInt32SizeNoTag(recordSize) + recordSize;
  }

  /** Returns the memory of a new batch with one record. */
  static long initialMemory(int recordSize) {
    return BATCH_OVERHEAD + RECORD_OVERHEAD + framedSize(recordSize);
  }

  int count() {
    return count;
  }

  int size() {
    return size;
  }

  long memory() {
    return BATCH_OVERHEAD + (long) count * RECORD_OVERHEAD + bytes.length;
  }

  boolean fits(OutgoingRecord record, int recordSize, int bytesMax) {
    return count < countMax(record) && size + framedSize(recordSize) <= bytesMax;
  }

  private int countMax(OutgoingRecord record) {
    // The limit with dedup ids is this library's own; nodes accept 100,000.
    return Math.min(
        countMax, record.hasDedupId() ? 1_000 : record.isScheduled() ? 50_000 : countMax);
  }

  /** Returns by how much {@link #memory} grows when a record is added. */
  long growth(int recordSize, int bytesMax) {
    return RECORD_OVERHEAD + capacity(recordSize, bytesMax) - bytes.length;
  }

  private int capacity(int recordSize, int bytesMax) {
    int needed = size + framedSize(recordSize);
    return needed <= bytes.length
        ? bytes.length
        : Math.max(needed, Math.min(2 * bytes.length, bytesMax));
  }

  private byte[] reserve(int recordSize, int bytesMax) {
    int capacity = capacity(recordSize, bytesMax);
    return capacity > bytes.length ? Arrays.copyOf(bytes, capacity) : bytes;
  }

  CompletableFuture<SendResult> add(OutgoingRecord record, int recordSize, int bytesMax) {
    bytes = reserve(recordSize, bytesMax);
    try {
      CodedOutputStream output = CodedOutputStream.newInstance(bytes, size, bytes.length - size);
      output.writeTag(RecordList.RECORDS_FIELD_NUMBER, WireFormat.WIRETYPE_LENGTH_DELIMITED);
      output.writeUInt32NoTag(recordSize);
      record.writeTo(output);
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
    size += framedSize(recordSize);
    if (record.partition != OutgoingRecord.ANY_PARTITION) {
      pinned.set(count);
    }
    count++;
    countMax = countMax(record);
    CompletableFuture<SendResult> future = new CompletableFuture<>();
    futures.add(future);
    return future;
  }

  /** Returns whether the records have their results. A batch in doubt is resent even then. */
  boolean isResolved() {
    return futures == null;
  }

  List<CompletableFuture<SendResult>> takeFutures() {
    List<CompletableFuture<SendResult>> taken = futures;
    futures = null;
    return taken;
  }

  RecordBatch toMessage(Compression compression) {
    RecordBatch.Builder message = RecordBatch.newBuilder().setRecordCount(count);
    if (compression == Compression.ZSTD) {
      byte[] output = new byte[(int) Zstd.compressBound(size)];
      int length = (int) Zstd.compressByteArray(output, 0, output.length, bytes, 0, size, 1);
      if (length < size) {
        message.setCompressed(UnsafeByteOperations.unsafeWrap(output, 0, length));
        return message.setCodec(Codec.CODEC_ZSTD).setUncompressedBytes(size).build();
      }
    }
    // As an unknown field, the encoded RecordList is written without being parsed.
    ByteString encoded = UnsafeByteOperations.unsafeWrap(bytes, 0, size);
    var field = UnknownFieldSet.Field.newBuilder().addLengthDelimited(encoded).build();
    var fields = UnknownFieldSet.newBuilder().addField(RecordBatch.RECORDS_FIELD_NUMBER, field);
    return message.setUnknownFields(fields.build()).build();
  }

  /** Moves the records into batches of at most {@code bytesMax}, or of one larger record. */
  List<Batch> split(int bytesMax, int recordBytesMax) {
    List<Batch> pieces = new ArrayList<>();
    List<CompletableFuture<SendResult>> all = takeFutures();
    int start = 0;
    int first = 0;
    int end = 0;
    boolean afterOversized = false;
    for (int index = 0; index < count; index++) {
      int recordSize = recordSizeAt(end);
      boolean oversized = recordSize > recordBytesMax;
      if (index > first
          && (oversized || afterOversized || end + framedSize(recordSize) - start > bytesMax)) {
        pieces.add(piece(start, end, first, all.subList(first, index), afterOversized));
        start = end;
        first = index;
      }
      afterOversized = oversized;
      end += framedSize(recordSize);
    }
    pieces.add(piece(start, end, first, all.subList(first, count), afterOversized));
    return pieces;
  }

  /**
   * Moves the records into one batch for each partition that their keys, groups or dedup ids now
   * select. Records without any, or with an explicit partition, stay in {@code partition}.
   */
  Map<Integer, Batch> reroute(int partition, ToIntFunction<Record> partitioner) {
    Map<Integer, Batch> pieces = new LinkedHashMap<>();
    List<CompletableFuture<SendResult>> all = takeFutures();
    int start = 0;
    for (int index = 0; index < count; index++) {
      int recordSize = recordSizeAt(start);
      int end = start + framedSize(recordSize);
      int body = end - recordSize;
      int target = pinned.get(index) ? partition : partitioner.applyAsInt(parse(body, recordSize));
      Batch piece = pieces.computeIfAbsent(target, absent -> new Batch(number, createdAt));
      piece.bytes = piece.reserve(recordSize, size);
      System.arraycopy(bytes, start, piece.bytes, piece.size, end - start);
      piece.size += end - start;
      piece.inDoubt = inDoubt && target == partition;
      piece.pinned.set(piece.count++, pinned.get(index));
      piece.futures.add(all.get(index));
      start = end;
    }
    return pieces;
  }

  private Record parse(int position, int recordSize) {
    try {
      return Record.parser().parseFrom(bytes, position, recordSize);
    } catch (InvalidProtocolBufferException e) {
      throw new UncheckedIOException(e);
    }
  }

  private int recordSizeAt(int position) {
    try {
      return CodedInputStream.newInstance(bytes, position + 1, size - position - 1).readUInt32();
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  private Batch piece(
      int start,
      int end,
      int first,
      List<CompletableFuture<SendResult>> results,
      boolean oversized) {
    Batch piece = new Batch(number, createdAt);
    piece.pinned = pinned.get(first, first + results.size());
    piece.bytes = Arrays.copyOfRange(bytes, start, end);
    piece.size = end - start;
    piece.futures.addAll(results);
    piece.count = results.size();
    piece.rejection = oversized ? rejection : null;
    return piece;
  }
}
