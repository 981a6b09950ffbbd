package io.quorumq.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.InvalidProtocolBufferException;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.HeaderType;
import io.quorumq.v1.RecordBatch;
import io.quorumq.v1.TopicMetadata;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Consumer;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

class RecordsTest {
  private static List<StoredRecord> roundTrip(Compression compression, OutgoingRecord... records)
      throws InvalidProtocolBufferException {
    Batch batch = new Batch(1, 0);
    Stream.of(records).forEach(record -> batch.add(record, record.size(), 100_000));
    RecordBatch parsed = RecordBatch.parseFrom(batch.toMessage(compression).toByteString());
    return StoredRecord.decode(
        Values.JSON, "topic", Delivery.newBuilder().setBatch(parsed).build());
  }

  @Test
  void nullAndEmptyDiffer() throws InvalidProtocolBufferException {
    var records =
        roundTrip(
            Compression.NONE,
            OutgoingRecord.of(null, new byte[0]),
            OutgoingRecord.of(new byte[0], null));
    assertNull(records.get(0).key());
    assertEquals("", records.get(0).valueAsString());
    assertEquals("", records.get(1).keyAsString());
    assertNull(records.get(1).value());
  }

  @Test
  void headersKeepTheirTypes() throws InvalidProtocolBufferException {
    Instant time = Instant.ofEpochMilli(1_234);
    OutgoingRecord record =
        OutgoingRecord.builder()
            .value(new byte[1_000])
            .headers(Map.of("text", "ü"))
            .header(RecordHeader.of("long", Long.MIN_VALUE))
            .header(RecordHeader.of("double", 0.5))
            .header(RecordHeader.of("flag", true))
            .header(RecordHeader.of("time", time))
            .header(RecordHeader.ofNull("nothing", HeaderType.HEADER_TYPE_INT64))
            .build();
    StoredRecord stored = roundTrip(Compression.ZSTD, record).get(0);
    assertEquals(
        Arrays.<Object>asList("ü", Long.MIN_VALUE, 0.5, true, time, null),
        stored.headers().stream().map(RecordHeader::value).toList());
    assertEquals(Optional.of("ü"), stored.headerText("text"));
    assertEquals(Optional.empty(), stored.headerText("long"));
  }

  @Test
  void decompressionIsBoundedByTheDeclaredSize() {
    Batch batch = new Batch(1, 0);
    OutgoingRecord record = OutgoingRecord.of(new byte[50_000]);
    batch.add(record, record.size(), 100_000);
    var understated = batch.toMessage(Compression.ZSTD).toBuilder().setUncompressedBytes(100);
    Delivery delivery = Delivery.newBuilder().setBatch(understated).build();
    assertThrows(CorruptException.class, () -> StoredRecord.decode(Values.JSON, "topic", delivery));
  }

  @Test
  void batchTakesAtMostOneThousandDedupIds() {
    Batch batch = new Batch(1, 0);
    OutgoingRecord record = OutgoingRecord.builder().dedupId("a").build();
    while (batch.fits(record, record.size(), 400_000)) {
      batch.add(record, record.size(), 400_000);
    }
    assertEquals(1_000, batch.count());
  }

  @Test
  void invalidFieldsAreRejected() {
    List<Consumer<OutgoingRecord.Builder>> mistakes =
        List.of(
            builder -> builder.header(RecordHeader.of("quorumq-own", 1)),
            builder -> builder.header(RecordHeader.of("", 1)),
            builder -> builder.priority(10),
            builder -> builder.ttl(Duration.ZERO),
            builder -> builder.delay(Duration.ZERO).deliverAt(Instant.EPOCH),
            builder -> builder.timestamp(Instant.MAX),
            builder -> builder.dedupId("é".repeat(101)));
    mistakes.forEach(mistake ->
        assertThrows(
            IllegalArgumentException.class, () -> mistake.accept(OutgoingRecord.builder())));
  }

  @Test
  void reasonsAreCutBetweenCharacters() {
    assertEquals("語".repeat(333), LeasedRecord.cut("語".repeat(400)));
  }

  @Test
  void partitionerMatchesTheSharedVectors() throws IOException {
    String json = Files.readString(Path.of("../../proto/quorumq/v1/partitioner.json"));
    JsonArray vectors = JsonParser.parseString(json).getAsJsonObject().getAsJsonArray("vectors");
    assertTrue(vectors.size() > 100);
    for (JsonElement element :
        JsonParser.parseString(json).getAsJsonObject().getAsJsonArray("kafka_vectors")) {
      JsonObject vector = element.getAsJsonObject();
      byte[] key = HexFormat.of().parseHex(vector.get("key_hex").getAsString());
      int partition = Partitioner.kafkaPartition(key, vector.get("partitions").getAsInt());
      assertEquals(vector.get("partition").getAsInt(), partition);
    }
    for (JsonElement element : vectors) {
      JsonObject vector = element.getAsJsonObject();
      TopicMetadata topic =
          TopicMetadata.newBuilder()
              .setPartitionCount(vector.get("partitions").getAsInt())
              .setHashSlots(vector.get("hash_slots").getAsInt())
              .build();
      byte[] key = HexFormat.of().parseHex(vector.get("key_hex").getAsString());
      assertEquals(vector.get("partition").getAsInt(), Partitioner.partition(key, topic));
    }
  }
}
