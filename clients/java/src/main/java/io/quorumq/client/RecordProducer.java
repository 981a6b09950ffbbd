package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import io.quorumq.v1.KeyHash;
import io.quorumq.v1.MessagingServiceGrpc;
import io.quorumq.v1.OpenProducerRequest;
import io.quorumq.v1.OpenProducerResponse;
import java.time.Duration;
import java.util.List;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * Sends records to one topic. Each is stored once, and those of a partition in the order of
 * sending.
 *
 * <p>The futures of one producer complete one after another on a thread of the library. An action
 * that depends on one may send and flush, but must not wait for another future of this producer.
 */
public final class RecordProducer implements AutoCloseable {
  private static final Logger LOG = LoggerFactory.getLogger(RecordProducer.class);

  /** The feature level that a topic needs for priorities, delays and TTLs. */
  private static final int SCHEDULING_LEVEL = 2;

  static final Duration DELIVERY_TIMEOUT = Duration.ofSeconds(120);

  private final Resources resources;
  private final Values values;
  private final Instrumentation telemetry;
  private final Topic topic;
  private final SendBuffer buffer;
  private final Sender sender;
  private final long linger;
  private final int batchBytes;
  private final Router router;
  private boolean closing;

  private RecordProducer(
      Builder options, Topic topic, KeyHash keyHash, OpenProducerResponse opened) {
    this.topic = topic;
    resources = options.resources;
    values = options.cluster.values;
    telemetry = options.cluster.telemetry;
    linger = options.linger.toNanos();
    batchBytes = options.batchBytes;
    buffer = new SendBuffer(options.bufferBytes, options.cluster.loop.workers);
    var settings =
        new Sender.Settings(
            options.name != null,
            options.batchesInFlight,
            options.deliveryTimeout.toNanos(),
            options.compression);
    router = new Router(topic, keyHash, buffer, opened, settings.named());
    sender = new Sender(options.cluster, topic, buffer, router, settings);
  }

  /**
   * Returns, for each partition, the sequence of the last record that this producer's name had
   * stored when it was opened. Sequences begin at 0.
   */
  public List<OptionalLong> lastSequences() {
    return router.lastSequences;
  }

  /**
   * Copies a record into the buffer, waiting while that is full. The future need not be awaited,
   * and cancelling it does not withdraw the record.
   *
   * @throws QuorumqException if the topic cannot take the record, or the producer has stopped
   */
  public CompletableFuture<SendResult> send(OutgoingRecord record) {
    OutgoingRecord encoded = values.encode(record);
    return telemetry == null
        ? enqueue(encoded, Time.NEVER)
        : telemetry.sendAsync(topic.name, encoded, traced -> enqueue(traced, Time.NEVER));
  }

  /** Buffers an encoded record. Returns null if the buffer has no room by the deadline. */
  CompletableFuture<SendResult> enqueue(OutgoingRecord record, long deadline) {
    int size = validate(record);
    synchronized (buffer) {
      // A callback cannot wait for room, because only later callbacks would free it.
      boolean force = buffer.callbacks.isCurrentThread();
      CompletableFuture<SendResult> result = append(record, size, force);
      while (result == null && Time.await(buffer, deadline)) {
        result = append(record, size, force);
      }
      return result;
    }
  }

  /**
   * Works like {@link #send}, but never waits.
   *
   * @throws ResourceExhaustedException with the reason {@code BUFFER_FULL} if there is no room
   */
  public CompletableFuture<SendResult> trySend(OutgoingRecord record) {
    OutgoingRecord encoded = values.encode(record);
    return telemetry == null
        ? tryEnqueue(encoded)
        : telemetry.sendAsync(topic.name, encoded, this::tryEnqueue);
  }

  private CompletableFuture<SendResult> tryEnqueue(OutgoingRecord record) {
    int size = validate(record);
    synchronized (buffer) {
      CompletableFuture<SendResult> result = append(record, size, false);
      if (result == null) {
        throw Errors.retriable("BUFFER_FULL", "the buffer for " + topic.name + " is full");
      }
      return result;
    }
  }

  /**
   * Sends all buffered records at once and waits until their futures are complete.
   *
   * @throws QuorumqException for the first record that has failed since the previous flush, or if
   *     the producer has failed
   */
  public void flush() {
    QuorumqException failure = drain();
    synchronized (buffer) {
      if (failure == null && !(sender.stopCause() instanceof ClosedException)) {
        failure = sender.stopCause();
      }
    }
    if (failure != null) {
      throw failure.copy();
    }
  }

  /**
   * Flushes and stops the producer. This takes no longer than the delivery timeout.
   *
   * @throws QuorumqException for the first record that has failed since the previous flush
   */
  @Override
  public void close() {
    synchronized (buffer) {
      closing = true;
      buffer.notifyAll();
    }
    try {
      QuorumqException failure = drain();
      if (failure != null) {
        throw failure.copy();
      }
    } finally {
      synchronized (buffer) {
        warnOfLosses("close() was interrupted");
        sender.stop(closed());
        buffer.takeFailure();
      }
      resources.producers.remove(this);
    }
  }

  /** Stops the producer at once, and fails the records that are not acknowledged. */
  void abort() {
    synchronized (buffer) {
      sender.stop(closed());
    }
  }

  /** Returns why records are still waiting, or null if no attempt has failed. */
  QuorumqException lastFailure() {
    synchronized (buffer) {
      return sender.lastFailure();
    }
  }

  boolean hasStopped() {
    synchronized (buffer) {
      return sender.stopCause() != null;
    }
  }

  void endLinger() {
    synchronized (buffer) {
      sender.endLinger();
    }
  }

  void flushAtExit(long deadline) {
    synchronized (buffer) {
      buffer.awaitResolved(deadline);
      warnOfLosses("the program is exiting");
    }
  }

  private void warnOfLosses(String cause) {
    long records = buffer.unacknowledgedRecords();
    if (records > 0) {
      LOG.warn(
          "{} record(s) sent to {} were not acknowledged and may be lost: {}",
          records,
          topic.name,
          cause);
    }
  }

  private QuorumqException drain() {
    synchronized (buffer) {
      sender.endLinger();
      buffer.awaitResolved(Time.NEVER);
    }
    Time.await(buffer.callbacks.barrier());
    synchronized (buffer) {
      return buffer.takeFailure();
    }
  }

  private QuorumqException closed() {
    return Errors.closed("the producer of " + topic.name);
  }

  /** Rejects a record that would make its whole batch fail, and returns its size. */
  private int validate(OutgoingRecord record) {
    int size = record.size();
    if (size < 0 || size > topic.recordBytesMax()) {
      topic.refresh(); // The limit may have been raised.
      throw Errors.rejected(
          "RECORD_TOO_LARGE",
          "the record has %d bytes, but topic %s allows %d"
              .formatted(size, topic.name, topic.recordBytesMax()));
    }
    int level = topic.metadata().getFeatureLevel();
    if (level > 0 && level < SCHEDULING_LEVEL && record.isScheduled()) {
      topic.refresh();
      throw Errors.rejected(
          "FEATURE_NOT_ENABLED",
          "priorities, delays and TTLs need feature_level %d, but topic %s has %d"
              .formatted(SCHEDULING_LEVEL, topic.name, level));
    }
    return size;
  }

  /** Returns the record's future, or null if the buffer is full. */
  private CompletableFuture<SendResult> append(OutgoingRecord record, int size, boolean force) {
    if (sender.stopCause() != null || closing) {
      throw sender.stopCause() == null ? closed() : sender.stopCause().withOutcomeKnown(true);
    }
    int bytesMax = Math.min(batchBytes, topic.metadata().getBatchBytesMax());
    sender.reroute();
    PartitionQueue queue = router.route(record, size, bytesMax, sender::offer);
    Batch batch = queue.open();
    boolean fits = batch != null && batch.fits(record, size, bytesMax);
    if (!force
        && !buffer.hasRoom(fits ? batch.growth(size, bytesMax) : Batch.initialMemory(size))) {
      sender.endLinger();
      return null;
    }
    if (!fits) {
      long now = Time.now();
      batch = buffer.newBatch(now);
      queue.begin(batch, now + linger);
      sender.offer(queue);
    }
    buffer.charge(batch.growth(size, bytesMax));
    return batch.add(record, size, bytesMax);
  }

  /** Collects the settings of a producer. */
  public static final class Builder {
    private final Cluster cluster;
    private final Resources resources;
    private final String topic;
    private String name;
    private Duration linger = Duration.ofMillis(5);
    private int batchBytes = 256 << 10;
    private int batchesInFlight = 16;
    private long bufferBytes = 32 << 20;
    private Compression compression = Compression.NONE;
    private boolean kafkaKeyHash;
    private Duration deliveryTimeout = DELIVERY_TIMEOUT;

    Builder(Cluster cluster, Resources resources, String topic) {
      this.cluster = cluster;
      this.resources = resources;
      this.topic = topic;
    }

    /** Names the producer, so that it continues the sequences of its predecessor and fences it. */
    public Builder name(String name) {
      this.name = requireNonNull(name, "name");
      return this;
    }

    /** Sets how long a batch waits for more records. The default is 5 milliseconds. */
    public Builder linger(Duration linger) {
      this.linger = Arguments.within("linger", linger, Duration.ZERO, Arguments.YEAR);
      return this;
    }

    /** Sets the size at which a batch is full, up to 400,000. The default is 256 KiB. */
    public Builder batchBytes(int bytes) {
      batchBytes = Arguments.within("batchBytes", bytes, 1, 400_000);
      return this;
    }

    /** Sets how many batches may await their acknowledgement, up to 64. The default is 16. */
    public Builder batchesInFlight(int batches) {
      batchesInFlight = Arguments.within("batchesInFlight", batches, 1, 64);
      return this;
    }

    /** Sets the memory for unacknowledged records and their futures. The default is 32 MiB. */
    public Builder bufferBytes(long bytes) {
      bufferBytes = Arguments.within("bufferBytes", bytes, 1, Arguments.NUMBER_MAX);
      return this;
    }

    /** Chooses the partition of a key as Kafka's Java client does. The default is false. */
    public Builder kafkaKeyHash(boolean kafkaKeyHash) {
      this.kafkaKeyHash = kafkaKeyHash;
      return this;
    }

    /** Sets the compression of batches. The default is none. */
    public Builder compression(Compression compression) {
      this.compression = requireNonNull(compression, "compression");
      return this;
    }

    /** Sets the time from sending a record until it fails. The default is 120 seconds. */
    public Builder deliveryTimeout(Duration timeout) {
      deliveryTimeout = Arguments.positive("deliveryTimeout", timeout);
      return this;
    }

    /** Opens the producer. When this returns, its predecessor can no longer store anything. */
    public RecordProducer open() {
      RecordProducer producer = create();
      return resources.add(resources.producers, producer, producer::close);
    }

    /** Opens a producer that the client neither flushes nor closes. */
    RecordProducer create() {
      Arguments.require(batchBytes <= bufferBytes, "batchBytes must not exceed bufferBytes");
      Topic found = Topic.open(cluster, topic);
      KeyHash keyHash = kafkaKeyHash ? KeyHash.KEY_HASH_MURMUR2 : found.storedKeyHash();
      OpenProducerRequest.Builder request = OpenProducerRequest.newBuilder().addTopics(topic);
      if (name != null) {
        request.setName(name);
      }
      var opened =
          cluster.request(MessagingServiceGrpc.getOpenProducerMethod(), request.build()).await();
      return new RecordProducer(this, found, keyHash, opened);
    }
  }
}
