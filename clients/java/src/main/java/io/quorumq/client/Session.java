package io.quorumq.client;

import io.grpc.CallOptions;
import io.quorumq.v1.CloseSession;
import io.quorumq.v1.ConsumeRequest;
import io.quorumq.v1.ConsumeResponse;
import io.quorumq.v1.Delivery;
import io.quorumq.v1.Heartbeat;
import io.quorumq.v1.MessagingServiceGrpc;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.Opened;
import io.quorumq.v1.PartitionStatus;
import io.quorumq.v1.Reason;
import io.quorumq.v1.SetWindow;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.IntConsumer;
import java.util.stream.IntStream;

/**
 * Keeps a consumer's session alive over a succession of Consume streams. It runs on the loop, and
 * all its state is guarded by the monitor of the {@link Inbox}.
 */
final class Session implements Call.Listener<ConsumeResponse>, Ledger.Origin {
  private static final long TICK = Time.SECOND / AdaptiveWindow.TICKS_PER_SECOND;
  private static final long SILENCE_MAX = 20 * Time.SECOND;
  private static final long RECENT = 60 * Time.SECOND;
  private static final long ASSIGNMENTS_AWAITED = 3 * Time.SECOND;
  private static final int HEARTBEATS_PER_TIMEOUT = 5;

  /** The settings of a consumer that the node does not need to know. */
  record Settings(
      boolean adaptive, long maxProcessing, IntConsumer onAssigned, IntConsumer onRevoked) {}

  private enum Phase {
    CONNECTING,
    OPEN,
    CLOSE_SENT,
    ENDED
  }

  final Inbox inbox;
  final CompletableFuture<Void> opened = new CompletableFuture<>();
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  private final Cluster cluster;
  private final Topic topic;
  private final OpenSession.Builder opening;
  private final Settings settings;
  private final Alarm writer;
  private final QueueLedger queue;
  private final StreamLedger stream;
  private final AdaptiveWindow window = new AdaptiveWindow();
  private final LeaderWatch leaders = new LeaderWatch();
  private final LossReporter losses;
  private final Retries retries;
  private final Set<String> reportedDamage = new HashSet<>();
  private final CompletableFuture<Void> flushed = new CompletableFuture<>();
  private final Future<?> ticker;
  private Call<ConsumeRequest, ConsumeResponse> call;
  private Phase phase = Phase.CONNECTING;
  private boolean flushing;
  private long closingSince = Time.NEVER;
  private long disconnectedAt = Time.NEVER;
  private int sentWindow;
  private long sentAt;
  private long silenceMax = SILENCE_MAX;
  private int silentTicks;
  private int silentStreams;
  private long silentAt;

  Session(Cluster cluster, Topic topic, OpenSession opening, Settings settings) {
    this.cluster = cluster;
    this.topic = topic;
    this.opening = opening.toBuilder();
    this.settings = settings;
    inbox = new Inbox(cluster.loop.workers);
    writer = new Alarm(cluster.loop, () -> locked(this::write));
    queue =
        new QueueLedger(
            inbox, this::wakeAt, opening.getLeaseMs() * Time.MILLISECOND, settings.maxProcessing());
    stream =
        new StreamLedger(
            inbox, this::wakeAt, cluster.loop, settings.onAssigned(), settings.onRevoked());
    queue.origin = this;
    stream.origin = this;
    losses = new LossReporter(name(), opening.getSessionTimeoutMs() * Time.MILLISECOND);
    retries = new Retries(cluster);
    ticker = cluster.loop.repeat(TICK, () -> locked(this::tick));
    cluster.track(opened, () -> opened.completeExceptionally(Errors.closed("the client")));
    cluster.loop.execute(() -> locked(this::connect));
  }

  @Override
  public OpenSession identity() {
    return opening.build();
  }

  @Override
  public void fail(QuorumqException error) {
    locked(() -> end(error));
  }

  String name() {
    return "consumer of " + topic.name + "/" + opening.getSubscription();
  }

  /** Returns why the consumer is not ready, or null. */
  QuorumqException problem() {
    synchronized (inbox) {
      long patience = StatusMonitor.PATIENCE.toNanos();
      if (inbox.failure() != null) {
        return inbox.failure();
      }
      if (Time.now() - disconnectedAt >= patience) {
        return Cluster.pingError(retries.cause());
      }
      return leaders.outageDuration() >= patience ? noLeader() : null;
    }
  }

  private QuorumqException noLeader() {
    return Errors.retriable("NO_LEADER", "no partition of " + topic.name + " has a leader");
  }

  /** Returns the next record, or null after the deadline or once the consumer has stopped. */
  LeasedRecord take(long deadline) {
    synchronized (inbox) {
      return inbox.take(deadline, this::demand);
    }
  }

  private void demand() {
    window.demand(inbox.load());
    if (desiredWindow() != sentWindow) {
      writer.ring();
    }
  }

  void stop() {
    synchronized (inbox) {
      inbox.stop();
      writer.ring();
    }
  }

  /** Returns a future that completes once, when all settlements are confirmed. */
  Future<?> flush() {
    synchronized (inbox) {
      flushing = true;
      writer.ring();
      return CompletableFuture.anyOf(flushed, ended);
    }
  }

  /** Ends the session once its settlements are confirmed, or at the deadline. */
  void close(long deadline) {
    synchronized (inbox) {
      closingSince = Math.min(closingSince, Time.now());
      writer.ring();
    }
    Time.awaitQuietly(ended, deadline);
    locked(() -> end(null));
  }

  private void wakeAt(long time) {
    if (time == 0) {
      writer.ring();
    } else {
      writer.ringAt(time);
    }
  }

  private void locked(Runnable action) {
    synchronized (inbox) {
      try {
        if (phase != Phase.ENDED) {
          action.run();
        }
      } catch (RuntimeException | LinkageError e) { // Loading the native zstd library can fail.
        end(Errors.inDoubt("INTERNAL", "the " + name() + " failed: " + e));
        throw e;
      }
    }
  }

  private void connect() {
    OpenSession.Builder open = opening.clone();
    queue.beginStream(open);
    stream.beginStream(open);
    leaders.beginStream();
    sentWindow = desiredWindow();
    silentTicks = 0;
    Node node = retries.node(() -> topic.bestNode(IntStream.range(0, topic.partitions())));
    call = new Call<>(node, MessagingServiceGrpc.getConsumeMethod(), CallOptions.DEFAULT, this);
    call.request(Integer.MAX_VALUE); // The window bounds what the node sends.
    send(ConsumeRequest.newBuilder().setOpen(open.setWindowRecords(sentWindow)).build());
  }

  private void send(ConsumeRequest request) {
    call.send(request);
    sentAt = Time.now();
  }

  private int desiredWindow() {
    if (inbox.isStopped() || isStuck()) {
      return 0;
    }
    return settings.adaptive() ? window.size() : opening.getWindowRecords();
  }

  /** A stuck program must not be given the records again whose leases it loses. */
  private boolean isStuck() {
    return opening.getLeaseMs() != 0 && inbox.stuckFor(Time.now()) >= settings.maxProcessing();
  }

  private void write() {
    if (phase != Phase.OPEN) {
      return;
    }
    int desired = desiredWindow();
    queue.window = desired;
    stream.window = desired;
    if (desired != sentWindow) {
      sentWindow = desired;
      send(
          ConsumeRequest.newBuilder()
              .setSetWindow(SetWindow.newBuilder().setWindowRecords(desired))
              .build());
    }
    long now = Time.now();
    queue.awaited |= flushing || isClosing();
    queue.collect(this::send, now);
    stream.collect(this::send, now);
    if (flushing && queue.isIdle() && stream.isIdle()) {
      flushed.complete(null);
    }
    if (isClosing()
        && queue.isIdle()
        && stream.isSent()
        && (stream.areAssignmentsConfirmed() || now - closingSince > ASSIGNMENTS_AWAITED)) {
      phase = Phase.CLOSE_SENT;
      CloseSession.Builder close = CloseSession.newBuilder().setReceived(queue.received());
      send(ConsumeRequest.newBuilder().setClose(close).build());
      call.halfClose();
    } else if (now - sentAt
        > opening.getSessionTimeoutMs() * Time.MILLISECOND / HEARTBEATS_PER_TIMEOUT) {
      send(ConsumeRequest.newBuilder().setHeartbeat(Heartbeat.getDefaultInstance()).build());
    }
  }

  private boolean isClosing() {
    return closingSince != Time.NEVER;
  }

  private void tick() {
    long now = Time.now();
    losses.tick(now, queue.takeLostLeases());
    inbox.noteActivity(now);
    // A node reports missing leaders within one heartbeat interval, which is half of silenceMax.
    leaders.trackOutage(topic.partitions(), silenceMax / 2 + 2 * Time.SECOND, now);
    if (leaders.shouldReportOutage()) {
      inbox.report(noLeader());
    }
    queue.renewLeases(now);
    if (settings.adaptive() && queue.isDelayed(now)) {
      window.bypass(inbox.load(), inbox.count(LeasedRecord.State.SETTLING));
    }
    if ((settings.adaptive() && window.tick(inbox.load()))
        || (isStuck() && stream.partitions().isEmpty())) {
      inbox.releaseBuffered();
    }
    write();
    if (call != null) {
      watchNode(now);
    }
  }

  /** Counts silence in ticks, so that a pause of this process is not blamed on the node. */
  private void watchNode(long now) {
    Node node = call.node;
    if (phase != Phase.OPEN || queue.oldestRequestAge(now) > Time.SECOND) {
      node.probeIfSilent(Time.SECOND);
    }
    // On a slow network, a large delivery could never arrive within the usual limit.
    silentStreams = now - silentAt > RECENT ? 0 : silentStreams;
    if (++silentTicks * TICK > (silentStreams < 2 ? silenceMax : SILENCE_MAX)) {
      silentStreams++;
      silentAt = now;
      call.abort(node.endpoint + " sends no heartbeats");
      node.dropChannel();
    } else if (leaders.shouldLeave(queue.partitions(), now)) {
      node.avoid();
      streamEnded(leaders.error(node));
    }
  }

  @Override
  public void onMessage(ConsumeResponse response) {
    locked(() -> handle(response, Time.now()));
  }

  private void handle(ConsumeResponse response, long now) {
    silentTicks = 0;
    if (response.hasAttachedSettled()) {
      queue.answered(response.getAttachedSettled(), now);
    }
    switch (response.getEventCase()) {
      case OPENED -> opened(response.getOpened());
      case DELIVERY -> deliver(response.getDelivery(), now);
      case SETTLED -> queue.answered(response.getSettled(), now);
      case COMMITTED -> stream.committed(response.getCommitted().getResult(), now);
      case VERDICTS -> stream.verdicts(response.getVerdicts());
      case ASSIGNED -> stream.assigned(response.getAssigned());
      case REVOKING -> stream.hurry();
      case REVOKED -> stream.revoked(response.getRevoked().getPartition());
      case HEARTBEAT -> inbox.synchronizeClock(response.getHeartbeat().getSentAtMs());
      case RECORD_SKIPPED -> inbox.report(Errors.from(response.getRecordSkipped()));
      case STATUS -> status(response.getStatus(), now);
      case GO_AWAY -> {
        call.node.avoid();
        streamEnded(Errors.retriable("NODE_DRAINING", call.node.endpoint + " is shutting down"));
      }
      default -> {}
    }
    if (flushing || isClosing()) {
      writer.ring();
    }
  }

  private void opened(Opened event) {
    phase = Phase.OPEN;
    retries.succeeded();
    disconnectedAt = Time.NEVER;
    opening.setSessionId(event.getSessionId()).setSessionTimeoutMs(event.getSessionTimeoutMs());
    opening.setTopicId(event.getTopicId()).setSubscriptionId(event.getSubscriptionId());
    long interval = event.getHeartbeatIntervalMs() * Time.MILLISECOND;
    silenceMax = interval == 0 ? SILENCE_MAX : Math.min(2 * interval, SILENCE_MAX);
    inbox.synchronizeClock(event.getSentAtMs());
    opened.complete(null);
    write();
  }

  private void deliver(Delivery delivery, long now) {
    List<StoredRecord> records = List.of();
    boolean isQueue = delivery.getLeaseId() != 0;
    try {
      records = StoredRecord.decode(cluster.values, topic.name, delivery);
    } catch (CorruptException e) {
      inbox.report(
          e.withContext(
              "partition " + delivery.getPartition() + ", offset " + delivery.getBaseOffset()));
      if (!isQueue) {
        stream.stopBefore(delivery);
        return;
      }
      if (phase == Phase.OPEN) {
        send(queue.refusal(delivery, e));
      }
    }
    if (isQueue) {
      queue.deliver(delivery, records, now);
    } else {
      stream.deliver(delivery, records, now);
    }
  }

  private void status(PartitionStatus status, long now) {
    leaders.note(status, now);
    // A leader repeats the report of a damaged record until an operator cancels the record.
    if (status.getError().getReason() == Reason.REASON_CORRUPT) {
      QuorumqException damage =
          Errors.from(status.getError()).withContext("partition " + status.getPartition());
      if (reportedDamage.add(damage.getMessage())) {
        inbox.report(damage);
      }
    }
  }

  @Override
  public void onEnd(QuorumqException error) {
    locked(() -> {
      if (error == null && phase == Phase.CLOSE_SENT) {
        end(null);
      } else {
        streamEnded(
            error != null
                ? error
                : Errors.inDoubt("CONNECTION_LOST", call.node.endpoint + " ended the stream"));
      }
    });
  }

  private void streamEnded(QuorumqException cause) {
    Node node = call.node;
    call.cancel();
    call = null;
    phase = Phase.CONNECTING;
    // Nobody else knows the session, so only an older stream of this consumer can replace it.
    if (cause instanceof SessionLostException && !cause.is("SESSION_REPLACED")) {
      sessionLost(cause);
      if (isClosing()) {
        end(null);
        return;
      }
    } else if (Retries.blamesNode(cause)) {
      losses.connectionLost(Time.now());
    }
    QuorumqException error =
        cause instanceof SessionLostException ? cause.withRetriable(true) : cause;
    long delay = retries.failed(node, error);
    disconnectedAt = Math.min(disconnectedAt, Time.now());
    if (delay == Retries.GIVE_UP) {
      end(error);
      return;
    }
    if (retries.shouldReportOutage() && !opened.completeExceptionally(retries.cause())) {
      inbox.report(retries.cause());
    }
    topic.refresh();
    cluster.loop.schedule(delay, () -> locked(this::connect));
  }

  private void sessionLost(QuorumqException cause) {
    losses.sessionLost(Time.now(), inbox.unsettled(), cause);
    opening.clearSessionId();
    queue.sessionLost();
    stream.sessionLost();
    inbox.dropLost();
  }

  private void end(QuorumqException failure) {
    phase = Phase.ENDED;
    ticker.cancel(false);
    writer.cancel();
    if (call != null) {
      cluster.loop.execute(call::cancel);
    }
    losses.flush(queue.takeLostLeases());
    queue.abandon();
    stream.abandon();
    inbox.dropLost();
    if (failure != null) {
      inbox.fail(failure);
      opened.completeExceptionally(failure);
    }
    ended.complete(null);
  }
}
