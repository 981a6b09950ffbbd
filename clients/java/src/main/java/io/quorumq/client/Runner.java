package io.quorumq.client;

import static java.util.Objects.requireNonNull;

import java.lang.reflect.Type;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import tools.jackson.core.type.TypeReference;

/**
 * Calls typed handlers for the records of several subscriptions, and shuts them down together.
 *
 * {@snippet :
 * var runner = new Runner();
 * runner.on("orders", "billing", Order.class).declare().handle(order -> IO.println(order));
 * runner.run();
 * }
 *
 * <p>Returning from a handler acknowledges its record, and throwing retries it. A record with an
 * invalid body becomes a dead letter without a call of the handler.
 */
public final class Runner implements AutoCloseable {
  /** Is null if each run connects for itself. */
  private final QuorumqClient client;

  private final List<Subscription<?>> subscriptions = new ArrayList<>();
  private Duration shutdownTimeout = Duration.ofSeconds(25);
  private RunnerThread latest;

  /** Creates a runner that connects like {@link QuorumqClient#connect}, and closes that client. */
  public Runner() {
    client = null;
  }

  /** Creates a runner that uses this client, and leaves it open. */
  public Runner(QuorumqClient client) {
    this.client = requireNonNull(client, "client");
  }

  /**
   * Sets how long running handlers may take after a stop. They are then interrupted, and their
   * records are released. The default is 25 seconds.
   */
  public synchronized Runner shutdownTimeout(Duration timeout) {
    shutdownTimeout = Arguments.within("shutdownTimeout", timeout, Duration.ZERO, Arguments.YEAR);
    return this;
  }

  /**
   * Adds a subscription whose bodies are decoded as by {@link StoredRecord#valueAs(Class)}. Give it
   * a handler with {@code handle} or {@code reply}.
   */
  public <T> Subscription<T> on(String topic, String subscription, Class<T> type) {
    return add(topic, subscription, type);
  }

  /** Adds a subscription with a generic type, such as {@code List<Order>}. */
  public <T> Subscription<T> on(String topic, String subscription, TypeReference<T> type) {
    return add(topic, subscription, type.getType());
  }

  /** Adds a subscription with a type that is known only at run time. */
  public Subscription<Object> on(String topic, String subscription, Type type) {
    return add(topic, subscription, type);
  }

  private synchronized <T> Subscription<T> add(String topic, String subscription, Type type) {
    requireStopped();
    Subscription<T> added = new Subscription<>(topic, subscription, type);
    subscriptions.add(added);
    return added;
  }

  /**
   * Serves the subscriptions until {@link #stop} is called, the thread is interrupted, or the JVM
   * shuts down, as it does on SIGTERM and SIGINT. The JVM then waits until the runner has stopped.
   *
   * @throws QuorumqException if a consumer cannot be opened or cannot continue. The others are
   *     stopped first.
   */
  public void run() {
    RunnerThread thread = launch(true);
    thread.await(thread.finished);
  }

  /**
   * Opens the consumers and serves them on daemon threads, for a framework that manages the
   * shutdown itself. A runner that has stopped can be started again.
   *
   * @return a future that completes when the runner has stopped, and fails if a consumer has failed
   * @throws QuorumqException if a consumer cannot be opened
   */
  public CompletableFuture<Void> start() {
    RunnerThread thread = launch(false);
    thread.await(thread.started);
    CompletableFuture<Void> stopped = new CompletableFuture<>();
    thread.finished.whenComplete((_, failure) -> {
      if (failure == null) {
        stopped.complete(null);
      } else {
        stopped.completeExceptionally(failure);
      }
    });
    return stopped;
  }

  private synchronized RunnerThread launch(boolean stopsAtExit) {
    requireStopped();
    if (subscriptions.isEmpty()) {
      throw new IllegalStateException("the runner has no handlers");
    }
    List<Registration> all = subscriptions.stream().map(Subscription::registration).toList();
    latest = new RunnerThread(client, all, shutdownTimeout, stopsAtExit);
    latest.start();
    return latest;
  }

  private void requireStopped() {
    if (latest != null && !latest.finished.isDone()) {
      throw new IllegalStateException("the runner is running");
    }
  }

  /** Begins the shutdown, without waiting for it. Any thread, including a handler, may call it. */
  public synchronized void stop() {
    if (latest != null) {
      latest.stop();
    }
  }

  /** Stops the runner and waits until it has stopped. A handler should call {@link #stop}. */
  @Override
  public void close() {
    RunnerThread thread;
    synchronized (this) {
      thread = latest;
    }
    if (thread != null) {
      thread.stopAndWait();
    }
  }

  /** Processes a value. */
  @FunctionalInterface
  public interface Handler<T> {
    /** Processes the value of one record. */
    void handle(T value) throws Exception;
  }

  /** Processes a value, and needs its record for the headers or for a transaction. */
  @FunctionalInterface
  public interface HandlerWithRecord<T> {
    /** Processes one record, and may settle it. */
    void handle(T value, LeasedRecord record) throws Exception;
  }

  /** Answers a request. */
  @FunctionalInterface
  public interface Responder<T> {
    /** Returns the reply, which is a value or an {@link OutgoingRecord}. */
    Object respond(T value) throws Exception;
  }

  /** Answers a request, and needs its record. */
  @FunctionalInterface
  public interface ResponderWithRecord<T> {
    /** Returns the reply, which is a value or an {@link OutgoingRecord}. */
    Object respond(T value, LeasedRecord record) throws Exception;
  }

  /** Collects the settings and the handler of one subscription. */
  public final class Subscription<T> {
    private final String topic;
    private final String name;
    private final Type type;
    private int concurrency = 1;
    private boolean declares;
    private Consumer<RecordConsumer.Builder> consumerOptions = _ -> {};
    private TypedHandler<T> handler;

    private Subscription(String topic, String name, Type type) {
      this.topic = requireNonNull(topic, "topic");
      this.name = requireNonNull(name, "subscription");
      this.type = requireNonNull(type, "type");
    }

    /**
     * Sets how many records are handled at once, each on a thread. Records with the same key never
     * are. The default is 1.
     */
    public Subscription<T> concurrency(int concurrency) {
      this.concurrency = Arguments.concurrency(concurrency);
      return this;
    }

    /** Creates the topic if it is missing, and a queue subscription from its earliest record. */
    public Subscription<T> declare() {
      declares = true;
      return this;
    }

    /** Sets options of the consumer, as in {@code consumer(options -> options.priority(9))}. */
    public Subscription<T> consumer(Consumer<RecordConsumer.Builder> options) {
      consumerOptions = consumerOptions.andThen(options);
      return this;
    }

    /** Sets a handler that gets the value of each record. */
    public Runner handle(Handler<? super T> handler) {
      requireNonNull(handler, "handler");
      return handle((value, _) -> handler.handle(value));
    }

    /** Sets a handler that also gets the record. */
    public Runner handle(HandlerWithRecord<? super T> handler) {
      requireNonNull(handler, "handler");
      ResponderWithRecord<T> withoutResult =
          (value, record) -> {
            handler.handle(value, record);
            return null;
          };
      return set(new TypedHandler<>(type, withoutResult, false));
    }

    /**
     * Sets a handler whose result answers {@link QuorumqClient#request}. If it throws, the
     * requester gets the error, and the record is not retried.
     */
    public Runner reply(Responder<? super T> handler) {
      requireNonNull(handler, "handler");
      return reply((value, _) -> handler.respond(value));
    }

    /** Sets a replying handler that also gets the record. */
    public Runner reply(ResponderWithRecord<? super T> handler) {
      return set(new TypedHandler<>(type, requireNonNull(handler, "handler"), true));
    }

    private Runner set(TypedHandler<T> typed) {
      if (handler != null) {
        throw new IllegalStateException(topic + "/" + name + " already has a handler");
      }
      handler = typed;
      return Runner.this;
    }

    private Registration registration() {
      if (handler == null) {
        throw new IllegalStateException(topic + "/" + name + " needs a call of handle or reply");
      }
      return new Registration(topic, name, concurrency, declares, consumerOptions, handler);
    }
  }

  /** The settings of a subscription when the runner starts. */
  record Registration(
      String topic,
      String subscription,
      int concurrency,
      boolean declares,
      Consumer<RecordConsumer.Builder> consumerOptions,
      TypedHandler<?> handler) {}
}
