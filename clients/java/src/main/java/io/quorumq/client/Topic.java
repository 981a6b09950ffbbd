package io.quorumq.client;

import io.quorumq.v1.GetMetadataResponse;
import io.quorumq.v1.KeyHash;
import io.quorumq.v1.Leader;
import io.quorumq.v1.PartitionMetadata;
import io.quorumq.v1.TopicMetadata;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.IntStream;

/** What a producer, reader or consumer knows of its topic. Only the loop uses the leaders. */
final class Topic {
  private static final long REFRESH_INTERVAL = 250 * Time.MILLISECOND;

  /** The name as the program gave it. */
  final String name;

  private final Cluster cluster;
  private final Map<Integer, Leader> leaders = new HashMap<>();
  private volatile TopicMetadata metadata;
  private long refreshAt;

  Topic(Cluster cluster, String name, TopicMetadata metadata) {
    this.cluster = cluster;
    this.name = name;
    this.metadata = metadata;
    update(metadata);
  }

  static Topic open(Cluster cluster, String name) {
    return open(cluster, name, false);
  }

  static Topic open(Cluster cluster, String name, boolean confirmPartitions) {
    return new Topic(cluster, name, cluster.metadata(name, confirmPartitions).await().getTopics(0));
  }

  TopicMetadata metadata() {
    return metadata;
  }

  String id() {
    return metadata.getTopicId();
  }

  int partitions() {
    return metadata.getPartitionCount();
  }

  boolean hasKeyHash() {
    return metadata.getKeyHash() != KeyHash.KEY_HASH_UNSPECIFIED;
  }

  /** Asks which hash fits the stored keys, unless the topic leaves no choice. */
  KeyHash storedKeyHash() {
    return hasKeyHash() || partitions() == 1
        ? KeyHash.KEY_HASH_QUORUMQ
        : cluster.storedKeyHash(name);
  }

  int recordBytesMax() {
    return Math.min(metadata.getRecordBytesMax(), metadata.getBatchBytesMax());
  }

  void checkPartition(int partition) {
    if (partition < 0 || partition >= partitions()) {
      throw notFound(partition);
    }
  }

  QuorumqException notFound(int partition) {
    return Errors.rejected(
        "PARTITION_NOT_FOUND", "topic " + name + " has no partition " + partition);
  }

  private Leader known(int partition) {
    return leaders.getOrDefault(partition, Leader.getDefaultInstance());
  }

  long leaderEpoch(int partition) {
    return known(partition).getLeaderEpoch();
  }

  /** Returns the leader of a partition, or null if it is unknown or not healthy. */
  Node leader(int partition) {
    return cluster.healthy(known(partition).getClientEndpoint());
  }

  /** Returns the node that leads most of these partitions, and so has to forward least. */
  Node bestNode(IntStream partitions) {
    Map<Node, Integer> counts = new HashMap<>();
    partitions
        .mapToObj(this::leader)
        .filter(Objects::nonNull)
        .forEach(node -> counts.merge(node, 1, Integer::sum));
    if (counts.isEmpty()) {
      return cluster.pick();
    }
    List<Node> candidates = new ArrayList<>(counts.keySet());
    Collections.shuffle(candidates);
    return Collections.max(candidates, Comparator.comparing(counts::get));
  }

  void learn(int partition, Leader leader) {
    if (!leader.getClientEndpoint().isEmpty()
        && leader.getLeaderEpoch() >= leaderEpoch(partition)) {
      leaders.put(partition, leader);
    }
  }

  /** Fetches partitions, leaders and limits in the background. Any thread may call this. */
  void refresh() {
    cluster.loop.execute(() -> {
      if (Time.now() >= refreshAt) {
        refreshAt = Time.NEVER;
        cluster.rotate();
        var request = cluster.metadata(name).timeout(Duration.ofSeconds(5));
        request.start().whenComplete((response, error) -> refreshed(response));
      }
    });
  }

  /** Ignores failures, because the requests that need the topic report them. */
  private void refreshed(GetMetadataResponse response) {
    refreshAt = Time.now() + REFRESH_INTERVAL;
    if (response != null && response.getTopics(0).getTopicId().equals(id())) {
      update(response.getTopics(0));
    }
  }

  private void update(TopicMetadata latest) {
    if (latest.getPartitionEpoch() >= metadata.getPartitionEpoch()) {
      metadata = latest;
    }
    for (PartitionMetadata partition : latest.getPartitionsList()) {
      learn(partition.getPartition(), partition.getLeader());
    }
  }
}
