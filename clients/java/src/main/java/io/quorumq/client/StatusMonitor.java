package io.quorumq.client;

import java.time.Duration;
import java.util.Comparator;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArraySet;
import java.util.concurrent.Future;
import java.util.function.Consumer;

/**
 * Checks the cluster from the first request for a client's status, and tells listeners of changes.
 * The checks run on the loop. The monitor of this object guards its state.
 */
final class StatusMonitor {
  /** A problem counts after this time, which an election or a change of the node does not need. */
  static final Duration PATIENCE = Duration.ofSeconds(5);

  private static final long CHECK_INTERVAL = 2 * Time.SECOND;

  /** Looking at the consumers periodically keeps their hot paths free of notifications. */
  private static final long WATCH_INTERVAL = 250 * Time.MILLISECOND;

  private static final Comparator<ConsumerStatus> BY_NAME =
      Comparator.comparing(ConsumerStatus::topic).thenComparing(ConsumerStatus::subscription);

  private enum Phase {
    UNUSED,
    CHECKING,
    CLOSED
  }

  private final Cluster cluster;
  private final Set<ConsumerHealth> consumers;
  private final Set<Watch> watches = new CopyOnWriteArraySet<>();
  private final CompletableFuture<Void> firstCheck = new CompletableFuture<>();
  private Phase phase = Phase.UNUSED;
  private QuorumqException error;

  StatusMonitor(Cluster cluster, Set<ConsumerHealth> consumers) {
    this.cluster = cluster;
    this.consumers = consumers;
  }

  ClientStatus status() {
    start();
    Time.await(firstCheck);
    return current();
  }

  synchronized StatusWatch watch(Consumer<ClientStatus> listener) {
    start();
    Watch watch = new Watch(listener);
    watches.add(watch);
    publish();
    return watch;
  }

  /** Reports the last status, and gives the listeners a moment to receive it. */
  void close() {
    synchronized (this) {
      phase = Phase.CLOSED;
      error = Errors.closed("the client");
      firstCheck.complete(null);
      publish();
    }
    long deadline = Time.now() + Time.SECOND;
    watches.forEach(watch -> Time.awaitQuietly(watch.delivered(), deadline));
  }

  private synchronized void start() {
    if (phase == Phase.UNUSED) {
      phase = Phase.CHECKING;
      cluster.loop.execute(this::check);
      cluster.loop.repeat(WATCH_INTERVAL, this::publish);
    }
  }

  private void check() {
    long nextAt = Time.now() + CHECK_INTERVAL;
    var request = cluster.pingWithLeader().timeout(PATIENCE);
    request.start().whenComplete((_, failure) -> checked((QuorumqException) failure, nextAt));
  }

  private synchronized void checked(QuorumqException failure, long nextAt) {
    if (phase == Phase.CHECKING) {
      error = failure == null ? null : Cluster.pingError(failure);
      firstCheck.complete(null);
      publish();
      cluster.loop.schedule(nextAt - Time.now(), this::check);
    }
  }

  private synchronized ClientStatus current() {
    List<ConsumerStatus> open =
        phase == Phase.CLOSED
            ? List.of()
            : consumers.stream().map(ConsumerHealth::status).sorted(BY_NAME).toList();
    return new ClientStatus(Optional.ofNullable(error), open);
  }

  private synchronized void publish() {
    if (firstCheck.isDone() && !watches.isEmpty()) {
      ClientStatus status = current();
      watches.forEach(watch -> watch.offer(status));
    }
  }

  /** Returns the parts of a status whose change is reported. */
  private static List<Object> summary(ClientStatus status) {
    List<?> consumers = status.consumers().stream().map(StatusMonitor::summary).toList();
    return List.of(reason(status.error()), consumers);
  }

  private static List<Object> summary(ConsumerStatus status) {
    return List.of(status.topic(), status.subscription(), status.ready(), reason(status.error()));
  }

  private static String reason(Optional<QuorumqException> error) {
    return error.map(QuorumqException::reason).orElse("");
  }

  private final class Watch implements StatusWatch {
    private final Consumer<ClientStatus> listener;
    private final Callbacks callbacks = new Callbacks(cluster.loop.workers);
    private List<Object> reported;

    Watch(Consumer<ClientStatus> listener) {
      this.listener = listener;
    }

    void offer(ClientStatus status) {
      List<Object> summary = summary(status);
      if (!summary.equals(reported)) {
        reported = summary;
        callbacks.execute(() -> deliver(status));
      }
    }

    private void deliver(ClientStatus status) {
      if (watches.contains(this)) {
        listener.accept(status);
      }
    }

    Future<?> delivered() {
      return callbacks.barrier();
    }

    @Override
    public void close() {
      watches.remove(this);
    }
  }
}
