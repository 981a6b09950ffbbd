package io.quorumq.client;

import io.grpc.MethodDescriptor;
import io.quorumq.v1.AdminServiceGrpc;
import io.quorumq.v1.Error;
import io.quorumq.v1.GetMetadataRequest;
import io.quorumq.v1.GetMetadataResponse;
import io.quorumq.v1.KeyHash;
import io.quorumq.v1.Reason;
import io.quorumq.v1.TopicMetadata;
import java.time.Duration;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.stream.Stream;

/** The nodes as one client sees them. Only the loop uses the methods that deal with nodes. */
final class Cluster {
  static final Duration TIMEOUT = Duration.ofSeconds(30);

  /** A node may take this long to learn of a topic that was created through another one. */
  private static final long NEW_TOPIC_KNOWN = 10 * Time.SECOND;

  final Loop loop = new Loop();
  final Security security;
  final Values values;

  /** Is null for a client without telemetry. */
  final Instrumentation telemetry;

  /** The largest batch of each topic that transactions have used. */
  final Map<String, Integer> batchLimits = new ConcurrentHashMap<>();

  private final List<String> seeds;
  private final Map<String, Node> nodes = new LinkedHashMap<>();
  private final Map<String, Long> newTopics = new ConcurrentHashMap<>();
  private final Set<Runnable> closeListeners = ConcurrentHashMap.newKeySet();
  private volatile boolean closed;
  private String id = "";
  private Node current;

  Cluster(List<String> seeds, Security security, Values values, Instrumentation telemetry) {
    this.seeds = seeds;
    this.security = security;
    this.values = values;
    this.telemetry = telemetry;
    seeds.forEach(this::add);
  }

  /** Waits until one node has answered. */
  void connect(Duration timeout) {
    // The first channel loads gRPC's classes, which can outlast the timeout on a busy machine.
    Time.awaitQuietly(CompletableFuture.runAsync(() -> pick().channel(), loop), Time.NEVER);
    try {
      ping().timeout(timeout).await();
    } catch (QuorumqException e) {
      throw pingError(e);
    }
  }

  /** Returns a request that succeeds when any node accepts the client. */
  Request<GetMetadataRequest, GetMetadataResponse> ping() {
    return metadata(GetMetadataRequest.newBuilder(), response -> Stream.empty());
  }

  /** Returns a request like {@link #ping}, whose node must also know the cluster's leader. */
  Request<GetMetadataRequest, GetMetadataResponse> pingWithLeader() {
    Error noLeader =
        Error.newBuilder()
            .setReason(Reason.REASON_NO_LEADER)
            .setMessage("no reachable node knows the leader of the cluster")
            .setRetriable(true)
            .setOutcomeKnown(true)
            .build();
    return metadata(
        GetMetadataRequest.newBuilder(),
        response -> response.hasController() ? Stream.empty() : Stream.of(noLeader));
  }

  /** Returns the error to report for a failed ping, which cannot have had an effect. */
  static QuorumqException pingError(QuorumqException failure) {
    return failure instanceof OutcomeUnknownException
        ? Errors.retriable("UNREACHABLE", "no node responds: " + failure.details().getMessage())
        : failure.withOutcomeKnown(true);
  }

  <Q, R> Request<Q, R> request(MethodDescriptor<Q, R> method, Q request) {
    return new Request<>(this, method, request);
  }

  /** Returns a request whose response has the metadata of one existing topic. */
  Request<GetMetadataRequest, GetMetadataResponse> metadata(String topic) {
    return metadata(topic, false);
  }

  /** With {@code confirmPartitions}, a node that may have missed added partitions refuses. */
  Request<GetMetadataRequest, GetMetadataResponse> metadata(
      String topic, boolean confirmPartitions) {
    return metadata(
        GetMetadataRequest.newBuilder().addTopics(topic).setConfirmPartitions(confirmPartitions),
        response -> topicErrors(topic, response));
  }

  private Request<GetMetadataRequest, GetMetadataResponse> metadata(
      GetMetadataRequest.Builder request, Function<GetMetadataResponse, Stream<Error>> errors) {
    return request(AdminServiceGrpc.getGetMetadataMethod(), request.build())
        .failOn(response -> {
          learn(response);
          return errors.apply(response);
        });
  }

  /** Returns the hash that fits the stored keys of a topic that does not set {@code key_hash}. */
  KeyHash storedKeyHash(String topic) {
    var request = GetMetadataRequest.newBuilder().addTopics(topic).setChooseKeyHash(true);
    GetMetadataResponse chosen = metadata(request, found -> topicErrors(topic, found)).await();
    return chosen.getTopics(0).getKeyHash();
  }

  private Stream<Error> topicErrors(String name, GetMetadataResponse response) {
    return response.getTopicsList().stream().map(found -> topicError(name, found));
  }

  private Error topicError(String name, TopicMetadata topic) {
    boolean lagging =
        topic.getError().getReason() == Reason.REASON_TOPIC_NOT_FOUND
            && Time.now() < newTopics.getOrDefault(name, 0L);
    return lagging ? topic.getError().toBuilder().setRetriable(true).build() : topic.getError();
  }

  void topicCreated(String name) {
    newTopics.values().removeIf(knownAt -> knownAt < Time.now());
    newTopics.put(name, Time.now() + NEW_TOPIC_KNOWN);
  }

  void topicDeleted(String name) {
    newTopics.remove(name);
  }

  private void learn(GetMetadataResponse metadata) {
    Set<String> listed = new HashSet<>(seeds);
    metadata.getNodesList().forEach(node -> listed.add(node.getClientEndpoint()));
    listed.remove("");
    listed.forEach(this::add);
    if (!metadata.hasController()) {
      return; // An isolated node lists only itself.
    }
    for (Node node : List.copyOf(nodes.values())) {
      if (!listed.contains(node.endpoint) && node.calls.isEmpty()) {
        nodes.remove(node.endpoint);
        node.dropChannel();
        current = current == node ? null : current;
      }
    }
  }

  private void add(String endpoint) {
    nodes.computeIfAbsent(endpoint, key -> new Node(this, key));
  }

  String id() {
    return id;
  }

  /** Adopts the first id that a node reports, and returns false for any other one. */
  boolean pin(String reported) {
    if (id.isEmpty()) {
      id = reported;
    }
    return reported.isEmpty() || reported.equals(id);
  }

  int size() {
    return nodes.size();
  }

  boolean hasHealthyNode() {
    return nodes.values().stream().anyMatch(Node::isHealthy);
  }

  /** Returns the same healthy node for as long as possible, or else the most promising one. */
  Node pick() {
    if (current == null || !current.isHealthy()) {
      List<Node> healthy = nodes.values().stream().filter(Node::isHealthy).toList();
      current =
          healthy.isEmpty()
              ? Collections.min(nodes.values(), Comparator.comparingLong(Cluster::rank))
              : healthy.get(ThreadLocalRandom.current().nextInt(healthy.size()));
    }
    return current;
  }

  private static long rank(Node node) {
    node.probeIfFailed();
    // A node that is merely avoided still answers, so it is better than one that has failed.
    return node.availableAt() + (node.failure() == null ? 0 : 60 * Time.SECOND);
  }

  /** Makes the next request choose its node afresh, in case the current one is isolated. */
  void rotate() {
    current = null;
  }

  /** Returns the node with this address if it is healthy, and otherwise null. */
  Node healthy(String endpoint) {
    Node node = nodes.get(endpoint);
    if (node == null) {
      return null;
    }
    node.probeIfFailed();
    return node.isHealthy() ? node : null;
  }

  /** Returns the TLS problem that makes all nodes unusable, or null. */
  QuorumqException tlsMismatch(boolean graceIsOver) {
    List<QuorumqException> failures = nodes.values().stream().map(Node::failure).toList();
    List<QuorumqException> mismatches =
        failures.stream().filter(error -> error != null && error.is("TLS_MISMATCH")).toList();
    boolean hopeless =
        mismatches.size() == failures.size()
            || (graceIsOver && id.isEmpty() && !failures.contains(null));
    return hopeless && !mismatches.isEmpty() ? mismatches.get(0) : null;
  }

  /** Runs the action if the client is closed before the future is complete. */
  void track(CompletableFuture<?> future, Runnable onClose) {
    closeListeners.add(onClose);
    future.whenComplete((result, error) -> closeListeners.remove(onClose));
    if (closed) {
      onClose.run();
    }
  }

  boolean isClosed() {
    return closed;
  }

  void close() {
    closed = true;
    Runnable disconnect =
        () -> {
          closeListeners.forEach(Runnable::run);
          nodes.values().forEach(node -> node.disconnect("the client was closed"));
        };
    Time.awaitQuietly(CompletableFuture.runAsync(disconnect, loop), Time.now() + 5 * Time.SECOND);
    loop.close();
  }
}
