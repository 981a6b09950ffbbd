package io.quorumq.client;

import io.grpc.CallOptions;
import io.quorumq.v1.MessagingServiceGrpc;
import io.quorumq.v1.OpenProducerRequest;
import io.quorumq.v1.OpenProducerResponse;
import io.quorumq.v1.ProduceRequest;
import io.quorumq.v1.ProduceResponse;
import io.quorumq.v1.ProduceResult;
import io.quorumq.v1.ProduceStreamRequest;
import io.quorumq.v1.ProduceStreamResponse;
import io.quorumq.v1.ProducerIdentity;
import io.quorumq.v1.Reason;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;

/**
 * Sends the batches of a producer to their leaders, over one stream per node. It runs on the loop,
 * and all its state is guarded by the monitor of the {@link SendBuffer}.
 *
 * <p>All batches are routed by one slot map and carry its epoch. When the topic has a newer one,
 * only queues with batches in doubt continue to send. Once nothing is in flight or in doubt, all
 * batches are routed again, so a key's records in its new partition follow those in its old one.
 */
final class Sender {
  private static final long TICK = 100 * Time.MILLISECOND;

  /** A partition that has not replied for this long no longer counts against the window. */
  private static final long STALLED = Time.SECOND;

  /** Exceeds the 10 seconds for which a node holds a request. */
  private static final long HUNG = 15 * Time.SECOND;

  /** The settings of a producer that concern sending. Times are in nanoseconds. */
  record Settings(boolean named, int inFlightMax, long deliveryTimeout, Compression compression) {}

  private final Cluster cluster;
  private final Topic topic;
  private final SendBuffer buffer;
  private final Settings settings;
  private final Router router;
  private final Alarm pump;
  private final Alarm ticker;
  private final Map<PartitionQueue, Route> active = new LinkedHashMap<>();
  private final Map<Node, Link> links = new HashMap<>();
  private CompletableFuture<OpenProducerResponse> renewal;
  private QuorumqException stopCause;

  /** The way of a partition's batches, for as long as it has any. */
  private final class Route {
    final PartitionQueue queue;
    final Retries retries = new Retries(cluster);
    Link link;
    long leaderEpoch;
    long pausedUntil;

    Route(PartitionQueue queue) {
      this.queue = queue;
    }

    boolean isRenewing() {
      return pausedUntil == Time.NEVER;
    }

    int windowShare(long now) {
      return now - queue.waitingSince() < STALLED ? queue.inFlight() : 0;
    }
  }

  private record Attempt(Route route, Batch batch) {}

  Sender(Cluster cluster, Topic topic, SendBuffer buffer, Router router, Settings settings) {
    this.cluster = cluster;
    this.topic = topic;
    this.buffer = buffer;
    this.settings = settings;
    this.router = router;
    pump = new Alarm(cluster.loop, () -> locked(this::sendDue));
    ticker = new Alarm(cluster.loop, () -> locked(this::tick));
  }

  /** Returns why the producer has stopped, or null. */
  QuorumqException stopCause() {
    return stopCause;
  }

  /** Returns why some partition's last attempt has failed, or null. */
  QuorumqException lastFailure() {
    var causes = active.values().stream().map(route -> route.retries.cause());
    return causes.filter(Objects::nonNull).findFirst().orElse(null);
  }

  /** Notes that a queue has begun a batch. */
  void offer(PartitionQueue queue) {
    active.computeIfAbsent(queue, Route::new);
    pump.ring();
  }

  void endLinger() {
    active.keySet().forEach(PartitionQueue::endLinger);
    pump.ring();
  }

  /** Fails all batches and ends the streams. */
  void stop(QuorumqException cause) {
    if (stopCause == null) {
      stopCause = cause;
      active.keySet().forEach(queue -> queue.abort(cause));
      pump.cancel();
      ticker.cancel();
      buffer.notifyAll();
      cluster.loop.execute(() -> links.values().forEach(link -> link.call.cancel()));
    }
  }

  private void locked(Runnable action) {
    synchronized (buffer) {
      try {
        if (stopCause == null) {
          action.run();
        }
      } catch (RuntimeException | LinkageError e) { // Loading the native zstd library can fail.
        stop(Errors.inDoubt("INTERNAL", e.toString()));
        throw e;
      }
    }
  }

  /** Switches to the topic's latest slot map if that is necessary and safe. */
  void reroute() {
    if (router.isOutdated()
        && active.keySet().stream().noneMatch(queue -> queue.inFlight() > 0 || queue.hasDoubt())) {
      router.reroute(List.copyOf(active.keySet()), this::offer);
    }
  }

  private void sendDue() {
    reroute();
    int share = Math.max(2, 2 * settings.inFlightMax() / router.partitions());
    int partitionInFlightMax = Math.min(settings.inFlightMax(), share);
    long now = Time.now();
    active.values().removeIf(route -> route.queue.isEmpty() && !route.isRenewing());
    int window = settings.inFlightMax();
    for (Route route : active.values()) {
      window -= route.windowShare(now);
    }
    Deque<Route> turns = new ArrayDeque<>(active.values());
    while (!turns.isEmpty() && stopCause == null) {
      Route route = turns.remove();
      if (router.isOutdated() && !route.queue.hasDoubt()) {
        continue;
      }
      handleRejection(route);
      long dueAt = Math.max(route.pausedUntil, route.queue.dueAt(partitionInFlightMax));
      if (dueAt > now) {
        pump.ringAt(dueAt);
      } else if (window > 0 && connect(route)) {
        route.link.send(route, now);
        window--;
        turns.add(route);
        active.put(route.queue, active.remove(route.queue)); // The others go first next time.
      }
    }
    if (!active.isEmpty()) {
      ticker.ringAt(now + TICK);
    }
  }

  /**
   * Chooses the stream for a partition's next batch, and returns whether it can be sent now. A
   * batch that was cut off, or is larger than any before, gets a stream of its own. There, a
   * proxy's status 413 proves that the attempt stored nothing.
   */
  private boolean connect(Route route) {
    int partition = route.queue.partition;
    Node leader = topic.leader(partition);
    boolean single = route.queue.nextGoesAlone();
    if (route.queue.inFlight() > 0 && (single || route.link.single)) {
      return false;
    }
    if (route.queue.inFlight() > 0) {
      // Batches on two streams could overtake each other, so the old stream drains first.
      return (leader == null || leader == route.link.call.node) && route.link.call.isReady();
    }
    Node node = route.retries.node(() -> leader == null ? cluster.pick() : leader);
    route.link =
        single ? new Link(node, true) : links.computeIfAbsent(node, key -> new Link(key, false));
    route.leaderEpoch = topic.leaderEpoch(partition);
    return single || route.link.call.isReady();
  }

  private void handleRejection(Route route) {
    PartitionQueue queue = route.queue;
    QuorumqException error = queue.rejection();
    if (error == null) {
      return;
    }
    if (error.is("REQUEST_TOO_LARGE") && queue.isBlockedByOneBatch() && !settings.named()) {
      // Its sequences can be neither used again nor skipped, but no other batch depends on them.
      queue.failFirst();
      renewIdentity(route);
      return;
    }
    boolean renewable = error.is("PRODUCER_EXPIRED") && !settings.named();
    boolean affectsProducer =
        error instanceof ProducerFailedException
            || error instanceof NotFoundException
            || error instanceof UnauthenticatedException
            || error.is("TOPIC_REPLACED");
    if ((affectsProducer && !renewable) || !queue.takeBack()) {
      queue.failFirst();
      stop(error);
      return;
    }
    queue.removeRejected(topic.metadata().getBatchBytesMax(), topic.recordBytesMax());
    stopAfterLoss(queue);
    if (renewable) {
      renewIdentity(route);
    }
  }

  /**
   * Stops a named producer if a record with a sequence has failed. Its successor resumes by
   * counting sequences, so a later record must not take the sequence of the failed one.
   */
  private void stopAfterLoss(PartitionQueue queue) {
    QuorumqException loss = queue.firstLoss();
    if (loss != null && queue.hasIdentity() && settings.named()) {
      String message = "the named producer of " + topic.name + " has stopped after ";
      stop(Errors.rejected("NOT_SENT", message + loss.getMessage()));
    }
  }

  /** Gives a partition a new identity, which others can share. */
  private void renewIdentity(Route route) {
    long expiredId = route.queue.identityAt(0).getProducerId();
    if (renewal == null
        || renewal.isCompletedExceptionally()
        || (renewal.isDone() && renewal.join().getProducerId() == expiredId)) {
      var request = OpenProducerRequest.newBuilder().addTopics(topic.name).build();
      renewal = cluster.request(MessagingServiceGrpc.getOpenProducerMethod(), request).start();
    }
    route.pausedUntil = Time.NEVER;
    renewal.whenCompleteAsync(
        (opened, error) -> locked(() -> renewed(route, opened)), cluster.loop);
  }

  private void renewed(Route route, OpenProducerResponse opened) {
    if (opened != null) {
      route.queue.renew(identity(opened, 0));
    }
    route.pausedUntil = opened == null ? Time.now() + Time.SECOND : 0;
    pump.ring();
  }

  static ProducerIdentity identity(OpenProducerResponse opened, long sequence) {
    var identity = ProducerIdentity.newBuilder().setProducerId(opened.getProducerId());
    return identity.setEpoch(opened.getEpoch()).setBaseSequence(sequence).build();
  }

  private void replied(Route route, Batch batch, ProduceResponse response) {
    int partition = route.queue.partition;
    topic.learn(
        partition, response.hasError() ? response.getError().getLeader() : response.getLeader());
    QuorumqException error =
        response.hasError() ? Errors.from(response.getError()) : unfinished(response);
    if (error == null) {
      route.retries.succeeded();
      route.queue.stored(batch, response);
    } else if (error.is("STALE_PARTITIONS")) {
      route.queue.stale(batch, response);
      router.noteStale();
      backOff(route, Errors.retriable(error.reason(), error.getMessage()));
    } else if (error.isTransient()) {
      route.queue.retry(batch, !error.isOutcomeKnown() || !response.hasError());
      backOff(route, error);
    } else {
      route.queue.rejected(batch, error);
      topic.refresh();
    }
  }

  /** Returns why some records with dedup ids have to be sent again, or null. */
  private static QuorumqException unfinished(ProduceResponse response) {
    QuorumqException stale = null;
    for (ProduceResult result : response.getResultsList()) {
      if (result.hasError() && result.getError().getReason() != Reason.REASON_DEDUP_FULL) {
        QuorumqException error = Errors.from(result.getError());
        if (error.isTransient()) {
          return error;
        }
        stale = error.is("STALE_PARTITIONS") ? error : stale;
      }
    }
    return stale;
  }

  /** Pauses a partition, and returns false if another attempt is pointless. */
  private boolean backOff(Route route, QuorumqException error) {
    Node node = route.link.call.node;
    if (error.is("NODE_DRAINING")) {
      node.avoid();
    }
    long delay = route.retries.failed(node, error);
    route.pausedUntil = Math.max(route.pausedUntil, Time.now() + delay);
    if (!error.is("THROTTLED")) {
      topic.refresh();
    }
    return delay != Retries.GIVE_UP;
  }

  private void tick() {
    long now = Time.now();
    for (Route route : active.values()) {
      PartitionQueue queue = route.queue;
      queue.sealIfOverdue(now - STALLED);
      queue.expire(now - settings.deliveryTimeout(), () -> timeout(route));
      stopAfterLoss(queue);
      if (stopCause != null) {
        return;
      }
      if (now - queue.waitingSince() > STALLED) {
        rescue(route, now);
      } else if (route.link != null && route.link.isCongested()) {
        route.link.call.node.probeIfSilent(STALLED);
      }
    }
    sendDue();
  }

  private QuorumqException timeout(Route route) {
    String message =
        "not acknowledged within " + settings.deliveryTimeout() / Time.MILLISECOND + " ms";
    QuorumqException cause = route.retries.cause();
    return Errors.rejected(
        "DELIVERY_TIMEOUT",
        cause == null ? message : message + "; the last attempt failed: " + cause.getMessage());
  }

  /** Moves a stalled partition away from a node that is silent, hung or no longer its leader. */
  private void rescue(Route route, long now) {
    Link link = route.link;
    Node leader = topic.leader(route.queue.partition);
    boolean newLeader = topic.leaderEpoch(route.queue.partition) > route.leaderEpoch;
    if (newLeader && leader != null && leader != link.call.node) {
      link.recall(route);
    } else if (now - route.queue.waitingSince() > HUNG) {
      link.call.abort(link.call.node.endpoint + " did not reply to a batch");
    } else {
      link.call.node.probeIfSilent(STALLED);
      topic.refresh();
    }
  }

  /** One ProduceStream. Every attempt has its own id, so a late reply is never mistaken. */
  private final class Link implements Call.Listener<ProduceStreamResponse> {
    final Call<ProduceStreamRequest, ProduceStreamResponse> call;

    /** Whether it carries one batch, and ends with the reply. */
    final boolean single;

    private final Map<Long, Attempt> attempts = new HashMap<>();
    private long lastId;

    Link(Node node, boolean single) {
      this.single = single;
      call =
          new Call<>(
              node, MessagingServiceGrpc.getProduceStreamMethod(), CallOptions.DEFAULT, this);
      call.request(Integer.MAX_VALUE);
    }

    void send(Route route, long now) {
      Batch batch = route.queue.send(now);
      attempts.put(++lastId, new Attempt(route, batch));
      ProduceRequest.Builder request =
          ProduceRequest.newBuilder()
              .setRequestId(lastId)
              .setTopic(topic.name)
              .setTopicId(topic.id())
              .setPartition(route.queue.partition)
              .setPartitionEpoch(router.partitionEpoch())
              .setBatch(batch.toMessage(settings.compression()));
      ProducerIdentity identity = route.queue.identityAt(batch.baseSequence);
      if (identity != null) {
        request.setProducer(identity);
      }
      call.send(ProduceStreamRequest.newBuilder().setProduce(request).build());
    }

    /** Returns whether earlier batches, perhaps of other partitions, are still being written. */
    boolean isCongested() {
      return lastId > 0 && links.get(call.node) == this && !call.isReady();
    }

    /** Stops waiting for the replies of one partition. */
    void recall(Route route) {
      for (Iterator<Attempt> all = attempts.values().iterator(); all.hasNext(); ) {
        Attempt attempt = all.next();
        if (attempt.route() == route) {
          all.remove();
          route.queue.retry(attempt.batch(), true);
        }
      }
    }

    @Override
    public void onReady() {
      pump.ring();
    }

    @Override
    public void onMessage(ProduceStreamResponse message) {
      if (single) {
        call.cancel();
      }
      locked(() -> {
        Attempt attempt = attempts.remove(message.getProduced().getRequestId());
        if (attempt != null) {
          replied(attempt.route(), attempt.batch(), message.getProduced());
          pump.ring();
        }
      });
    }

    @Override
    public void onEnd(QuorumqException error) {
      String ended = call.node.endpoint + " ended the stream";
      locked(() -> ended(error == null ? Errors.inDoubt("CONNECTION_LOST", ended) : error));
    }

    /** A node that ends a stream on purpose has first replied to all that it accepted. */
    private void ended(QuorumqException error) {
      links.remove(call.node, this);
      attempts
          .values()
          .forEach(attempt -> unanswered(attempt.route().queue, attempt.batch(), error));
      for (Route route : active.values()) {
        if (route.link == this && stopCause == null && !backOff(route, error)) {
          refused(route, error);
        }
      }
      pump.ring();
    }

    private void unanswered(PartitionQueue queue, Batch batch, QuorumqException error) {
      batch.wasCut |= BodyLimit.isCut(error);
      if (single && BodyLimit.isExceeded(error.getMessage())) {
        // This says nothing about earlier attempts.
        queue.rejected(batch, BodyLimit.error(call.node.endpoint));
      } else {
        queue.retry(batch, !error.isOutcomeKnown());
      }
    }

    /** A missing right may be granted again, so it fails only the present records. */
    private void refused(Route route, QuorumqException error) {
      if (error instanceof PermissionDeniedException && route.queue.takeBack()) {
        route.queue.abort(error);
        stopAfterLoss(route.queue);
      } else {
        stop(error);
      }
    }
  }
}
