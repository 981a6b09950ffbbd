package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import io.quorumq.v1.Codec;
import io.quorumq.v1.OpenSession;
import io.quorumq.v1.SubscriptionConfig;
import io.quorumq.v1.SubscriptionInfo;
import io.quorumq.v1.SubscriptionKind;
import java.time.Duration;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.IntConsumer;

/**
 * Consumes a queue or stream subscription. Either {@link #receive} records and settle each, or
 * {@link #run} a handler.
 */
public final class RecordConsumer implements AutoCloseable {
  /** The time that closing gives the settlements, even if the handlers have used up its timeout. */
  private static final long SETTLE_TIMEOUT_MIN = Time.SECOND;

  /** An idle worker whose cluster is down must exit within a container's usual grace period. */
  private static final long SETTLE_TIMEOUT_MAX = 10 * Time.SECOND;

  private final Resources resources;
  private final Instrumentation telemetry;
  private final ConsumerHealth health;
  private final String subscription;
  private final Session session;
  private final long maxProcessing;
  private final Duration closeTimeout;
  private final Set<HandlerPool> pools = ConcurrentHashMap.newKeySet();

  private RecordConsumer(Builder options, Session session, ConsumerHealth health) {
    this.session = session;
    this.health = health;
    resources = options.resources;
    telemetry = options.cluster.telemetry;
    subscription = options.opening.getSubscription();
    maxProcessing = options.maxProcessing.toNanos();
    closeTimeout = options.closeTimeout;
  }

  /**
   * Waits for the next record. The result is empty once the consumer has stopped.
   *
   * @throws QuorumqException for a record that cannot be delivered or a long outage, after which
   *     the consumer continues, or if the consumer has failed
   */
  public Optional<LeasedRecord> receive() {
    return receive(Time.NEVER);
  }

  /** Works like {@link #receive()}, but also returns nothing after the timeout. */
  public Optional<LeasedRecord> receive(Duration timeout) {
    return receive(Time.after(timeout));
  }

  private Optional<LeasedRecord> receive(long deadline) {
    LeasedRecord record = session.take(deadline);
    if (telemetry != null && record != null) {
      telemetry.consumed(record, subscription);
    }
    return Optional.ofNullable(record);
  }

  /** Works like {@link #run(int, RecordHandler)} with one record at a time. */
  public void run(RecordHandler handler) {
    run(1, handler);
  }

  /**
   * Calls the handler for each record, on this many threads, and returns when the consumer has
   * stopped and the last call has finished. Records with the same key are handled in order.
   * Interrupting the calling thread stops the consumer and interrupts the handlers.
   *
   * @throws QuorumqException if the consumer cannot continue
   */
  public void run(int concurrency, RecordHandler handler) {
    Arguments.concurrency(concurrency);
    requireNonNull(handler, "handler");
    RecordHandler observed = telemetry == null ? handler : telemetry.process(subscription, handler);
    var pool = new HandlerPool(session, observed, concurrency, maxProcessing);
    pools.add(pool);
    pool.finished.thenRun(() -> pools.remove(pool));
    pool.run();
    throwFailure();
  }

  void throwFailure() {
    synchronized (session.inbox) {
      if (session.inbox.failure() != null) {
        throw session.inbox.failure().copy();
      }
    }
  }

  /**
   * Stops handing out records and releases the buffered ones, without waiting. Records that the
   * program already has can still be settled.
   */
  public void stop() {
    session.stop();
  }

  /**
   * Stops the consumer, waits for running handlers and for the confirmation of settlements, and
   * releases all other records. After the close timeout it interrupts the handlers, and leaves the
   * session to expire if the cluster is unreachable. A handler should call {@link #stop} instead,
   * because its own record would be released.
   */
  @Override
  public void close() {
    close(Time.after(closeTimeout));
  }

  void close(long deadline) {
    stop();
    for (HandlerPool pool : pools) {
      if (!pool.isCurrentThread()) {
        Time.awaitQuietly(pool.finished, deadline);
        pool.cancel();
      }
    }
    deadline = Math.max(deadline, Time.now() + SETTLE_TIMEOUT_MIN);
    deadline = Math.min(deadline, Time.now() + SETTLE_TIMEOUT_MAX);
    session.close(deadline);
    Time.awaitQuietly(session.inbox.listeners.barrier(), deadline);
    Time.awaitQuietly(session.inbox.confirmations.barrier(), deadline);
    resources.consumers.remove(this);
    resources.consumerHealths.remove(health);
  }

  /** Returns a future that completes when the consumer has failed or is closed. */
  CompletableFuture<Void> ended() {
    return session.ended;
  }

  /** Returns whether the running handlers were interrupted, and their records are released. */
  boolean isCancelled() {
    return pools.stream().anyMatch(HandlerPool::isCancelled);
  }

  void flushAtExit(long deadline) {
    Time.awaitQuietly(session.flush(), deadline);
  }

  /** Collects the settings of a consumer. */
  public static final class Builder {
    private final Cluster cluster;
    private final Resources resources;
    private final OpenSession.Builder opening;
    private Duration maxProcessing = Duration.ofHours(1);
    private Duration closeTimeout = Duration.ofSeconds(30);
    private IntConsumer onAssigned = partition -> {};
    private IntConsumer onRevoked = partition -> {};

    Builder(Cluster cluster, Resources resources, String topic, String subscription) {
      this.cluster = cluster;
      this.resources = resources;
      opening =
          OpenSession.newBuilder()
              .setTopic(topic)
              .setSubscription(subscription)
              .setSessionTimeoutMs(30_000)
              .setMaxMessageBytes(Arguments.DEFAULT_MESSAGE_BYTES)
              .addAcceptCodecs(Codec.CODEC_ZSTD)
              .setAcceptAttachedSettled(true);
    }

    /** Fixes the number of unsettled records. By default a queue's window adapts up to 1,000. */
    public Builder windowRecords(int records) {
      opening.setWindowRecords(Arguments.within("windowRecords", records, 1, 100_000));
      return this;
    }

    /** Sets the maximum size of the unsettled records. The default is 64 MiB. */
    public Builder windowBytes(long bytes) {
      opening.setWindowBytes(Arguments.within("windowBytes", bytes, 1, Arguments.NUMBER_MAX));
      return this;
    }

    /**
     * Sets the duration of leases, from 1 second to 12 hours, or zero for as long as the session.
     * The default is the subscription's.
     */
    public Builder lease(Duration lease) {
      opening.setLeaseMs(lease.isZero() ? 0 : Arguments.lease(lease).toMillis());
      return this;
    }

    /** Sets for how long a lease is extended and a handler may run. The default is 1 hour. */
    public Builder maxProcessingTime(Duration time) {
      maxProcessing = Arguments.positive("maxProcessingTime", time);
      return this;
    }

    /** Sets how long the session survives without a heartbeat. The default is 30 seconds. */
    public Builder sessionTimeout(Duration timeout) {
      Arguments.within("sessionTimeout", timeout, Duration.ofSeconds(5), Duration.ofHours(1));
      opening.setSessionTimeoutMs(timeout.toMillis());
      return this;
    }

    /** Sets how long {@link RecordConsumer#close} may wait. The default is 30 seconds. */
    public Builder closeTimeout(Duration timeout) {
      closeTimeout = Arguments.positive("closeTimeout", timeout);
      return this;
    }

    /**
     * Sets an SQL-92 condition on headers, such as {@code region = 'eu'}. The consumer of a queue
     * receives only the records that match it, and the others stay for other consumers.
     */
    public Builder selector(String selector) {
      opening.setSelector(Arguments.text("selector", selector, 0, 8192));
      return this;
    }

    /** Sets the priority among the consumers of a queue, from 0 (the default) to 9. */
    public Builder priority(int priority) {
      opening.setPriority(Arguments.within("priority", priority, 0, 9));
      return this;
    }

    /** Sets the label that session listings show. */
    public Builder name(String name) {
      opening.setConsumerName(Arguments.text("name", name, 0, 200));
      return this;
    }

    /** Sets the size above which a record is reported and skipped. By default, all fit. */
    public Builder maxMessageBytes(int bytes) {
      opening.setMaxMessageBytes(Arguments.messageBytes(bytes));
      return this;
    }

    /** Sets a callback for each partition that a stream consumer gets. It precedes the records. */
    public Builder onAssigned(IntConsumer callback) {
      onAssigned = requireNonNull(callback, "callback");
      return this;
    }

    /** Sets a callback for each partition that a stream consumer has lost or given up. */
    public Builder onRevoked(IntConsumer callback) {
      onRevoked = requireNonNull(callback, "callback");
      return this;
    }

    /** Opens the consumer's session. */
    public RecordConsumer open() {
      var health = new ConsumerHealth(opening.getTopic(), opening.getSubscription());
      resources.consumerHealths.add(health);
      Session session;
      try {
        session = openSession();
      } catch (RuntimeException e) {
        resources.consumerHealths.remove(health);
        throw e;
      }
      health.opened(session);
      RecordConsumer consumer = new RecordConsumer(this, session, health);
      return resources.add(resources.consumers, consumer, consumer::close);
    }

    private Session openSession() {
      Topic topic = Topic.open(cluster, opening.getTopic());
      SubscriptionConfig config = subscriptionConfig();
      OpenSession.Builder open = opening.clone();
      boolean adaptive =
          open.getWindowRecords() == 0
              && config.getKind() == SubscriptionKind.SUBSCRIPTION_KIND_QUEUE;
      if (open.getWindowRecords() == 0) {
        open.setWindowRecords(AdaptiveWindow.MAX);
      }
      if (!open.hasLeaseMs()) {
        open.setLeaseMs(
            config.getLeaseMs()); // To extend leases, the consumer must know their length.
      }
      var settings = new Session.Settings(adaptive, maxProcessing.toNanos(), onAssigned, onRevoked);
      Session session = new Session(cluster, topic, open.build(), settings);
      try {
        Time.await(session.opened);
      } catch (RuntimeException e) {
        session.close(0);
        throw e;
      }
      return session;
    }

    /** Returns no settings for an unknown subscription, which opening the session then reports. */
    private SubscriptionConfig subscriptionConfig() {
      return new Admin(cluster, Cluster.TIMEOUT)
          .listSubscriptions(opening.getTopic()).stream()
              .filter(info -> info.getName().equals(opening.getSubscription()))
              .map(SubscriptionInfo::getConfig)
              .findFirst()
              .orElse(SubscriptionConfig.getDefaultInstance());
    }
  }
}
