package io.quorumq.client;

import io.quorumq.v1.KeyHash;
import io.quorumq.v1.OpenProducerResponse;
import io.quorumq.v1.ProducerPartition;
import io.quorumq.v1.Record;
import io.quorumq.v1.TopicMetadata;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;

/**
 * Chooses the queue of each record of a producer. The monitor of the {@link SendBuffer} guards its
 * state.
 */
final class Router {
  /** What each partition had stored of the producer when it was opened. */
  final List<OptionalLong> lastSequences;

  private final Topic topic;
  private final KeyHash defaultKeyHash;
  private final SendBuffer buffer;
  private final OpenProducerResponse opened;
  private final boolean named;
  private final List<PartitionQueue> queues = new ArrayList<>();
  private final Map<Integer, PartitionQueue> dedupQueues = new HashMap<>();

  /** Its slot map has chosen the partitions of all batches. */
  private TopicMetadata routing;

  /** The same for keys, which have the default hash if the topic sets none. */
  private TopicMetadata keyRouting;

  private boolean maySwitch;
  private int sticky;

  private record Unsent(PartitionQueue queue, Batch batch) {}

  Router(
      Topic topic,
      KeyHash defaultKeyHash,
      SendBuffer buffer,
      OpenProducerResponse opened,
      boolean named) {
    this.defaultKeyHash = defaultKeyHash;
    this.named = named;
    this.topic = topic;
    this.buffer = buffer;
    this.opened = opened;
    lastSequences =
        opened.getPartitionsList().stream()
            .sorted(Comparator.comparingInt(ProducerPartition::getPartition))
            .map(Router::lastSequence)
            .toList();
    adoptPartitions();
    sticky = ThreadLocalRandom.current().nextInt(queues.size());
  }

  private static OptionalLong lastSequence(ProducerPartition known) {
    return known.hasLastSequence()
        ? OptionalLong.of(known.getLastSequence())
        : OptionalLong.empty();
  }

  int partitions() {
    return queues.size();
  }

  long partitionEpoch() {
    return routing.getPartitionEpoch();
  }

  /** Returns whether the topic has a newer slot map that the producer must switch to. */
  boolean isOutdated() {
    return maySwitch && topic.metadata().getPartitionEpoch() > partitionEpoch();
  }

  /**
   * Notes a STALE_PARTITIONS. A named producer waits for that error before it switches, because a
   * new partition cannot tell that the name was taken over, whereas an old one says so first.
   */
  void noteStale() {
    maySwitch = true;
  }

  /** Returns the queue for a record. A queue whose batch is closed on the way is offered. */
  PartitionQueue route(
      OutgoingRecord record, int size, int bytesMax, Consumer<PartitionQueue> offer) {
    int partition = record.partition;
    if (partition == OutgoingRecord.ANY_PARTITION) {
      byte[] key = record.key != null ? record.key : Partitioner.groupOrDedupId(record.extras);
      if (key == null) {
        return stickyQueue(record, size, bytesMax, offer);
      }
      if (record.key != null && record.value == null) {
        checkTombstone();
      }
      partition = Partitioner.partition(key, record.key != null ? keyRouting : routing);
    } else if (partition >= queues.size()) {
      topic.refresh(); // It may have been added.
      throw topic.notFound(partition);
    }
    return queue(partition, record.hasDedupId());
  }

  /**
   * Switches to the latest slot map, and redistributes the batches of the given queues. None of
   * them may be in flight or in doubt.
   */
  void reroute(List<PartitionQueue> active, Consumer<PartitionQueue> offer) {
    adoptPartitions();
    List<Unsent> unsent = new ArrayList<>();
    active.forEach(queue -> queue.takeAll().forEach(batch -> unsent.add(new Unsent(queue, batch))));
    // Queues expire their batches from the front. A stable sort keeps the order of each key.
    unsent.sort(Comparator.comparingLong(one -> one.batch().number));
    for (Unsent one : unsent) {
      int former = one.queue().partition;
      Map<Integer, Batch> pieces = one.batch().reroute(former, each -> partitionOf(each, former));
      buffer.replace(one.batch(), pieces.values());
      pieces.forEach((partition, piece) -> {
        PartitionQueue target = queue(partition, !one.queue().hasIdentity());
        target.addSealed(piece);
        offer.accept(target);
      });
    }
  }

  private int partitionOf(Record record, int former) {
    if (record.hasKey()) {
      return Partitioner.partition(record.getKey().toByteArray(), keyRouting);
    }
    byte[] hashed = Partitioner.groupOrDedupId(record);
    return hashed == null ? former : Partitioner.partition(hashed, routing);
  }

  private void checkTombstone() {
    if (defaultKeyHash == KeyHash.KEY_HASH_UNKNOWN && !topic.hasKeyHash()) {
      topic.refresh(); // It may have been set.
      throw Errors.rejected(
          "BAD_REQUEST",
          "a tombstone could miss its key, because the stored keys of topic "
              + topic.name
              + " do not tell their hash; set the topic's key_hash, or name the partition");
    }
  }

  /** Sequences begin at 0 in partitions that were added after the producer was opened. */
  private void adoptPartitions() {
    routing = topic.metadata();
    boolean hasKeyHash = routing.getKeyHash() != KeyHash.KEY_HASH_UNSPECIFIED;
    keyRouting = hasKeyHash ? routing : routing.toBuilder().setKeyHash(defaultKeyHash).build();
    maySwitch = !named;
    for (int partition = queues.size(); partition < routing.getPartitionCount(); partition++) {
      long last = partition < lastSequences.size() ? lastSequences.get(partition).orElse(-1) : -1;
      queues.add(new PartitionQueue(partition, Sender.identity(opened, last + 1), buffer));
    }
  }

  private PartitionQueue queue(int partition, boolean hasDedupId) {
    return hasDedupId
        ? dedupQueues.computeIfAbsent(partition, absent -> new PartitionQueue(absent, null, buffer))
        : queues.get(partition);
  }

  /** Fills one batch after another, each for the next partition with the smallest backlog. */
  private PartitionQueue stickyQueue(
      OutgoingRecord record, int size, int bytesMax, Consumer<PartitionQueue> offer) {
    PartitionQueue best = queues.get(sticky);
    if (best.open() != null && best.open().fits(record, size, bytesMax)) {
      return best;
    }
    if (best.open() != null) {
      best.seal();
      offer.accept(best);
    }
    best = queues.get((sticky + 1) % queues.size());
    for (int step = 2; step <= queues.size() && best.backlog() > 0; step++) {
      PartitionQueue candidate = queues.get((sticky + step) % queues.size());
      best = candidate.backlog() < best.backlog() ? candidate : best;
    }
    sticky = best.partition;
    return best;
  }
}
