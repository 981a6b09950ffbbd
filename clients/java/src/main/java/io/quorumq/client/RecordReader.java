package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import io.quorumq.v1.AdminServiceGrpc;
import io.quorumq.v1.Codec;
import io.quorumq.v1.CommitRequest;
import io.quorumq.v1.CommitResult;
import io.quorumq.v1.ListOffsetsRequest;
import io.quorumq.v1.MessagingServiceGrpc;
import io.quorumq.v1.OffsetResult;
import io.quorumq.v1.PartitionsAdded;
import io.quorumq.v1.ReadRequest;
import io.quorumq.v1.StartPosition;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.function.Function;
import java.util.stream.IntStream;

/**
 * Reads the partitions of a topic in order, without a subscription.
 *
 * <p>An exception does not close the reader. The next call continues beyond the record that was
 * skipped, or with the remaining partitions.
 */
public final class RecordReader implements AutoCloseable, Iterable<StoredRecord> {
  private final Cluster cluster;
  private final Resources resources;
  private final Topic topic;

  /** Its monitor also guards the fields below. */
  private final Fetcher fetcher;

  private final Map<Integer, Long> positions;

  /** The first offset of each partition that could not be read. */
  private final Map<Integer, Long> skipped = new HashMap<>();

  private final Deque<StoredRecord> records = new ArrayDeque<>();
  private long positionAfterRecords;
  private boolean closed;

  private RecordReader(Builder options, Topic topic, Map<Integer, Long> starts, Fetcher fetcher) {
    this.topic = topic;
    this.fetcher = fetcher;
    cluster = options.cluster;
    resources = options.resources;
    positions = new TreeMap<>(starts);
  }

  /** Waits for the next record. The result is empty if all partitions have ended. */
  public Optional<StoredRecord> read() {
    return read(Time.NEVER);
  }

  /** Returns the next record, or nothing after the timeout or at the end. */
  public Optional<StoredRecord> read(Duration timeout) {
    return read(Time.after(timeout));
  }

  private Optional<StoredRecord> read(long deadline) {
    Optional<StoredRecord> record = next(deadline);
    if (cluster.telemetry != null && record.isPresent()) {
      cluster.telemetry.consumed(record.get(), "");
    }
    return record;
  }

  /** Returns the next record without counting it as consumed by the program. */
  Optional<StoredRecord> next(long deadline) {
    synchronized (fetcher) {
      if (!awaitRecord(deadline)) {
        return Optional.empty();
      }
      StoredRecord record = records.remove();
      positions.put(
          record.partition(),
          records.isEmpty() ? positionAfterRecords : records.getFirst().offset());
      return Optional.of(record);
    }
  }

  /** Returns whether all partitions have ended and all their records were read. */
  public boolean hasEnded() {
    synchronized (fetcher) {
      return records.isEmpty() && fetcher.hasEnded();
    }
  }

  /** Returns an iterator that continues at the current positions and waits for records. */
  @Override
  public Iterator<StoredRecord> iterator() {
    return new Iterator<>() {
      @Override
      public boolean hasNext() {
        synchronized (fetcher) {
          return awaitRecord(Time.NEVER);
        }
      }

      @Override
      public StoredRecord next() {
        return read().orElseThrow();
      }
    };
  }

  /** Returns, for each partition, the offset after the last record that the program received. */
  public Map<Integer, Long> positions() {
    synchronized (fetcher) {
      return new TreeMap<>(positions);
    }
  }

  /**
   * Stores the current positions in a stream subscription, but none beyond a record that was
   * skipped. This also works after closing.
   */
  public void commit(String subscription) {
    var request = CommitRequest.newBuilder().setTopic(topic.name).setTopicId(topic.id());
    synchronized (fetcher) {
      positions.forEach((partition, offset) ->
          request
              .addPositionsBuilder()
              .setPartition(partition)
              .setPosition(skipped.getOrDefault(partition, offset)));
    }
    cluster
        .request(
            MessagingServiceGrpc.getCommitMethod(), request.setSubscription(subscription).build())
        .failOn(response -> response.getResultsList().stream().map(CommitResult::getError))
        .await();
  }

  /** Stops reading. Threads that wait for a record get a {@link ClosedException}. */
  @Override
  public void close() {
    synchronized (fetcher) {
      closed = true;
      records.clear();
      fetcher.close();
    }
    resources.readers.remove(this);
  }

  private boolean awaitRecord(long deadline) {
    while (records.isEmpty()) {
      if (closed) {
        throw Errors.closed("the reader of " + topic.name);
      }
      Fetcher.Event event = fetcher.poll();
      if (event != null) {
        try {
          accept(event);
        } catch (QuorumqException e) {
          if (event.first() < event.next()) {
            skipped.putIfAbsent(event.partition(), event.first());
          }
          throw e;
        }
      } else if (fetcher.hasEnded() || !Time.await(fetcher, deadline)) {
        return false;
      }
    }
    return true;
  }

  private void accept(Fetcher.Event event) {
    if (event.partition() != Fetcher.Event.NO_PARTITION) {
      positions.put(event.partition(), event.next());
    }
    if (event.error() != null) {
      throw event.error().copy();
    }
    if (event.delivery() == null) {
      return;
    }
    for (StoredRecord record : StoredRecord.decode(cluster.values, topic.name, event.delivery())) {
      if (record.offset() >= event.first() && record.offset() < event.next()) {
        records.add(record);
      }
    }
    if (!records.isEmpty()) {
      positions.put(event.partition(), records.getFirst().offset());
      positionAfterRecords = event.next();
    }
  }

  /** Collects the settings of a reader. */
  public static final class Builder {
    private final Cluster cluster;
    private final Resources resources;
    private final String topic;
    private final Map<Integer, Start> starts = new HashMap<>();
    private Start start = Start.EARLIEST;
    private List<Integer> partitions;
    private boolean follow = true;
    private int maxMessageBytes = Arguments.DEFAULT_MESSAGE_BYTES;

    Builder(Cluster cluster, Resources resources, String topic) {
      this.cluster = cluster;
      this.resources = resources;
      this.topic = topic;
    }

    /** Sets where all partitions begin. The default is {@link Start#EARLIEST}. */
    public Builder start(Start start) {
      this.start = requireNonNull(start, "start");
      return this;
    }

    /** Sets where one partition begins. */
    public Builder start(int partition, Start start) {
      starts.put(partition, requireNonNull(start, "start"));
      return this;
    }

    /** Begins at the {@link RecordReader#positions} of an earlier reader. */
    public Builder positions(Map<Integer, Long> positions) {
      positions.forEach((partition, offset) -> start(partition, Start.offset(offset)));
      return this;
    }

    /** Reads only these partitions. The default is all, including those that are added later. */
    public Builder partitions(int... partitions) {
      this.partitions = IntStream.of(partitions).boxed().toList();
      return this;
    }

    /** Waits for new records if true (the default), and otherwise stops at the present end. */
    public Builder follow(boolean follow) {
      this.follow = follow;
      return this;
    }

    /** Sets the size above which a record is reported and skipped. By default, all fit. */
    public Builder maxMessageBytes(int bytes) {
      maxMessageBytes = Arguments.messageBytes(bytes);
      return this;
    }

    /** Opens the reader. When this returns, its start and its end, if it has one, are fixed. */
    public RecordReader open() {
      // Only a reader that follows would learn later of partitions that the node has missed.
      Topic found = Topic.open(cluster, topic, !follow && partitions == null);
      List<Integer> wanted =
          partitions != null ? partitions : IntStream.range(0, found.partitions()).boxed().toList();
      wanted.forEach(found::checkPartition);
      starts.keySet().forEach(found::checkPartition);
      Map<Integer, Long> begins = offsets(found, wanted, this::startOf);
      Map<Integer, Long> ends =
          follow ? Map.of() : offsets(found, wanted, partition -> Start.LATEST);
      ends.forEach((partition, end) -> checkRange(partition, begins.get(partition), end));
      ReadRequest template =
          ReadRequest.newBuilder()
              .setTopic(topic)
              .setTopicId(found.id())
              .setFollow(follow)
              .setMaxMessageBytes(maxMessageBytes)
              .addAcceptCodecs(Codec.CODEC_ZSTD)
              .build();
      var layout = PartitionsAdded.newBuilder();
      if (partitions == null) {
        layout.setPartitionEpoch(found.metadata().getPartitionEpoch());
        layout.addAllGrowths(found.metadata().getGrowthsList());
      }
      var reader =
          new RecordReader(
              this,
              found,
              begins,
              new Fetcher(cluster, found, template, begins, ends, layout.build()));
      return resources.add(resources.readers, reader, reader::close);
    }

    /** Offset 0 needs no lookup, so a follower can read the replicas while there is no leader. */
    private Start startOf(int partition) {
      Start chosen = starts.getOrDefault(partition, start);
      return follow && chosen == Start.EARLIEST ? Start.offset(0) : chosen;
    }

    private static void checkRange(int partition, long begin, long end) {
      if (begin > end) {
        throw Errors.rejected(
            "OFFSET_OUT_OF_RANGE",
            "partition %d ends at %d, before the start %d".formatted(partition, end, begin));
      }
    }

    private Map<Integer, Long> offsets(
        Topic found, List<Integer> wanted, Function<Integer, Start> places) {
      Map<Integer, Long> offsets = new TreeMap<>();
      var request = ListOffsetsRequest.newBuilder().setTopic(topic).setTopicId(found.id());
      for (int partition : wanted) {
        StartPosition place = places.apply(partition).position;
        if (place.hasOffset()) {
          offsets.put(partition, place.getOffset());
        } else {
          request.addQueriesBuilder().setPartition(partition).setStart(place);
        }
      }
      if (request.getQueriesCount() > 0) {
        cluster
            .request(AdminServiceGrpc.getListOffsetsMethod(), request.build())
            .failOn(response -> response.getResultsList().stream().map(OffsetResult::getError))
            .await()
            .getResultsList()
            .forEach(result -> offsets.put(result.getPartition(), result.getOffset()));
      }
      return offsets;
    }
  }
}
