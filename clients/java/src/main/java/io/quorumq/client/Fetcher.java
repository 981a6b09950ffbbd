package io.quorumq.client;

import io.grpc.CallOptions;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.EndOfPartition;
import io.quorumq.v1.FieldViolation;
import io.quorumq.v1.MessagingServiceGrpc;
import io.quorumq.v1.PartitionGrowth;
import io.quorumq.v1.PartitionsAdded;
import io.quorumq.v1.ReadPartition;
import io.quorumq.v1.ReadRequest;
import io.quorumq.v1.ReadResponse;
import io.quorumq.v1.RecordSkipped;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.Future;
import java.util.stream.IntStream;

/**
 * Keeps a Read stream open at tracked offsets, and buffers its events for a reader. The stream runs
 * on the loop, and the fetcher's monitor guards the buffer.
 *
 * <p>When a topic grows, keys move to the added partitions. A reader of the whole topic keeps their
 * order by reading the older partitions up to the growth's boundaries before anything else.
 */
final class Fetcher implements Call.Listener<ReadResponse> {
  private static final long BUFFER_BYTES = 8 << 20;
  private static final int PARSED_RECORD_OVERHEAD = 128;
  private static final long TICK = 500 * Time.MILLISECOND;
  private static final long PROBE_AFTER = 3 * Time.SECOND;

  /** A node sends a heartbeat every 15 seconds. */
  private static final long SILENT_TICKS_MAX = 45 * Time.SECOND / TICK;

  /**
   * Covers the offsets of a partition from {@code first} up to {@code next}, with records, an error
   * or neither. An error about the whole stream has no partition.
   */
  record Event(int partition, long first, long next, Delivery delivery, QuorumqException error) {
    static final int NO_PARTITION = -1;

    long memory() {
      return delivery == null
          ? PARSED_RECORD_OVERHEAD
          : delivery.getSerializedSize()
              + (long) PARSED_RECORD_OVERHEAD * delivery.getBatch().getRecordCount();
    }
  }

  private final Cluster cluster;
  private final Topic topic;
  private final ReadRequest template;
  private final Map<Integer, Long> ends;

  /** The next offset to fetch from each partition that has not ended. */
  private final Map<Integer, Long> offsets;

  private final Deque<Event> events = new ArrayDeque<>();
  private final Retries retries;
  private final LeaderWatch leaders = new LeaderWatch();
  private final Future<?> ticker;
  private Call<ReadRequest, ReadResponse> call;
  private List<Integer> requested;

  /** Describes the topic if all its partitions are read, and is empty otherwise. */
  private PartitionsAdded layout;

  private int partitions;

  /** The boundaries that were read up to. After a forced recovery, one may lie beyond the end. */
  private final Map<Integer, Long> passed = new TreeMap<>();

  /** Where the present stream stops early. */
  private Map<Integer, Long> boundaries = Map.of();

  private long bufferedBytes;
  private boolean paused;
  private int silentTicks;

  Fetcher(
      Cluster cluster,
      Topic topic,
      ReadRequest template,
      Map<Integer, Long> starts,
      Map<Integer, Long> ends,
      PartitionsAdded layout) {
    this.layout = layout;
    partitions = starts.size();
    this.cluster = cluster;
    this.topic = topic;
    this.template = template;
    this.ends = ends;
    offsets = new TreeMap<>(starts);
    retries = new Retries(cluster);
    ticker = cluster.loop.repeat(TICK, this::tick);
    cluster.loop.execute(this::connect);
  }

  /** Returns the next event, or null if none has arrived. */
  synchronized Event poll() {
    Event event = events.poll();
    if (event != null) {
      bufferedBytes -= event.memory();
    }
    if (paused && bufferedBytes < BUFFER_BYTES) {
      paused = false;
      Call<?, ?> waiting = call;
      cluster.loop.execute(() -> waiting.request(1));
    }
    return event;
  }

  synchronized boolean hasEnded() {
    return offsets.isEmpty() && events.isEmpty();
  }

  synchronized void close() {
    offsets.clear();
    events.clear();
    ticker.cancel(false);
    cluster.loop.execute(this::hangUp);
    notifyAll();
  }

  private synchronized Node hangUp() {
    Call<?, ?> last = call;
    call = null;
    paused = false;
    if (last == null) {
      return null;
    }
    last.cancel();
    return last.node;
  }

  private synchronized void connect() {
    offsets.entrySet().removeIf(entry -> entry.getValue().equals(ends.get(entry.getKey())));
    if (offsets.isEmpty()) {
      ticker.cancel(false);
      notifyAll();
      return;
    }
    boundaries = nextBoundaries();
    Map<Integer, Long> until = boundaries.isEmpty() ? ends : boundaries;
    requested = List.copyOf((boundaries.isEmpty() ? offsets : boundaries).keySet());
    ReadRequest.Builder request =
        template.toBuilder().setPartitionEpoch(layout.getPartitionEpoch());
    request.setFollow(template.getFollow() && boundaries.isEmpty());
    for (int partition : requested) {
      ReadPartition.Builder wanted = request.addPartitionsBuilder().setPartition(partition);
      wanted.getStartBuilder().setOffset(offsets.get(partition));
      if (until.containsKey(partition)) {
        wanted.setUntilOffset(until.get(partition));
      }
    }
    Node node = retries.node(() -> topic.bestNode(requested.stream().mapToInt(Integer::intValue)));
    leaders.beginStream();
    silentTicks = 0;
    call = new Call<>(node, MessagingServiceGrpc.getReadMethod(), CallOptions.DEFAULT, this);
    call.send(request.build());
    call.halfClose();
    requestMore();
  }

  /** Returns the offsets still to be reached of the oldest growth that has any. */
  private Map<Integer, Long> nextBoundaries() {
    Map<Integer, Long> ahead = new TreeMap<>();
    for (PartitionGrowth growth : layout.getGrowthsList()) {
      for (int partition = 0; partition < growth.getBoundaryOffsetsCount(); partition++) {
        long boundary = growth.getBoundaryOffsets(partition);
        if (offsets.getOrDefault(partition, boundary) < boundary
            && passed.getOrDefault(partition, 0L) < boundary) {
          ahead.put(partition, boundary);
        }
      }
      if (!ahead.isEmpty()) {
        break;
      }
    }
    return ahead;
  }

  private void addPartitions(PartitionsAdded added) {
    layout = added;
    for (PartitionGrowth growth : added.getGrowthsList()) {
      for (; partitions < growth.getPartitionCount(); partitions++) {
        offsets.put(partitions, 0L);
        add(new Event(partitions, 0, 0, null, null));
      }
    }
    topic.refresh();
  }

  private void reconnect() {
    hangUp();
    connect();
  }

  private void requestMore() {
    paused = bufferedBytes >= BUFFER_BYTES;
    if (!paused) {
      call.request(1);
    }
  }

  private synchronized void tick() {
    if (call == null || paused) {
      return;
    }
    call.node.probeIfSilent(PROBE_AFTER);
    if (++silentTicks > SILENT_TICKS_MAX) {
      call.abort(call.node.endpoint + " sends no heartbeats");
    } else if (leaders.shouldLeave(List.of(), Time.now())) {
      call.node.avoid();
      onEnd(leaders.error(call.node));
    }
  }

  @Override
  public synchronized void onMessage(ReadResponse response) {
    silentTicks = 0;
    retries.succeeded();
    switch (response.getEventCase()) {
      case DELIVERY -> {
        Delivery delivery = response.getDelivery();
        advance(delivery.getPartition(), delivery.getNextOffset(), delivery, null);
      }
      case RECORD_SKIPPED -> {
        RecordSkipped skipped = response.getRecordSkipped();
        advance(skipped.getPartition(), skipped.getNextOffset(), null, Errors.from(skipped));
      }
      case END_OF_PARTITION -> {
        end(response.getEndOfPartition());
        if (boundaries.remove(response.getEndOfPartition().getPartition()) != null
            && boundaries.isEmpty()) {
          reconnect();
          return;
        }
      }
      case PARTITIONS_ADDED -> {
        addPartitions(response.getPartitionsAdded());
        reconnect();
        return;
      }
      case STATUS -> leaders.note(response.getStatus(), Time.now());
      case GO_AWAY -> {
        call.node.avoid();
        onEnd(Errors.retriable("NODE_DRAINING", call.node.endpoint + " is shutting down"));
        return;
      }
      default -> {}
    }
    requestMore();
  }

  private void end(EndOfPartition end) {
    int partition = end.getPartition();
    QuorumqException error =
        end.hasError() ? Errors.from(end.getError()).withContext("partition " + partition) : null;
    advance(partition, end.getNextOffset(), null, error);
    if (error == null && boundaries.containsKey(partition)) {
      passed.put(partition, boundaries.get(partition));
    } else {
      offsets.remove(partition);
    }
  }

  private void advance(int partition, long reported, Delivery delivery, QuorumqException error) {
    Long first = offsets.get(partition);
    if (first != null) {
      long next = Math.max(first, Math.min(reported, ends.getOrDefault(partition, reported)));
      offsets.put(partition, next);
      add(new Event(partition, first, next, delivery, error));
    }
  }

  private void add(Event event) {
    events.add(event);
    bufferedBytes += event.memory();
    notifyAll();
  }

  @Override
  public synchronized void onEnd(QuorumqException failure) {
    Node node = hangUp();
    if (offsets.isEmpty()) {
      ticker.cancel(false);
      return;
    }
    QuorumqException error =
        failure != null
            ? failure
            : Errors.inDoubt("CONNECTION_LOST", node.endpoint + " ended the stream");
    long delay = retries.failed(node, error);
    if (delay == Retries.GIVE_UP) {
      offsets.keySet().removeAll(refusedPartitions(error));
      add(new Event(Event.NO_PARTITION, 0, 0, null, error));
    } else if (retries.shouldReportOutage()
        && (events.isEmpty() || events.getLast().error() == null)) {
      add(new Event(Event.NO_PARTITION, 0, 0, null, retries.cause()));
    }
    cluster.loop.schedule(delay, this::connect);
  }

  /** Returns the partitions that a refusal names, or else all of them. */
  private List<Integer> refusedPartitions(QuorumqException error) {
    List<FieldViolation> violations = error.details().getFieldViolationsList();
    List<Integer> named =
        IntStream.range(0, requested.size())
            .filter(index ->
                violations.stream()
                    .anyMatch(one -> one.getField().startsWith("partitions[" + index + "].")))
            .mapToObj(requested::get)
            .toList();
    return named.isEmpty() ? List.copyOf(offsets.keySet()) : named;
  }
}
