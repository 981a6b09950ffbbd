package io.quorumq.client;

import io.quorumq.client.Runner.Registration;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ThreadFactory;

/**
 * One run of a {@link Runner}. A thread opens the consumers, waits for a stop or a failure, and
 * closes them. No handler runs until all consumers are open.
 */
final class RunnerThread {
  private static final ThreadFactory THREADS = Loop.daemons("quorumq-runner");
  private static final Executor NEW_THREAD = task -> THREADS.newThread(task).start();

  /** Completes when all consumers are open, or else like {@link #finished}. */
  final CompletableFuture<Void> started = new CompletableFuture<>();

  final CompletableFuture<Void> finished = new CompletableFuture<>();

  private final QuorumqClient givenClient;
  private final List<Registration> registrations;
  private final Duration shutdownTimeout;
  private final boolean stopsAtExit;
  private final Thread thread = THREADS.newThread(this::run);
  private final List<RecordConsumer> consumers = new ArrayList<>();
  private final CompletableFuture<Void> stopping = new CompletableFuture<>();

  /** A stop interrupts a connection attempt, but must not interrupt closing. */
  private boolean closing;

  RunnerThread(
      QuorumqClient givenClient,
      List<Registration> registrations,
      Duration shutdownTimeout,
      boolean stopsAtExit) {
    this.givenClient = givenClient;
    this.registrations = registrations;
    this.shutdownTimeout = shutdownTimeout;
    this.stopsAtExit = stopsAtExit;
  }

  void start() {
    thread.start();
  }

  synchronized void stop() {
    stopping.complete(null);
    if (!closing) {
      thread.interrupt();
    }
  }

  void stopAndWait() {
    stop();
    Time.awaitQuietly(finished, Time.NEVER);
  }

  /** Waits for a future of this run, and throws its failure. An interrupt stops the runner. */
  void await(CompletableFuture<Void> future) {
    try {
      future.get();
    } catch (InterruptedException e) {
      stopAndWait();
      throw Time.interrupted();
    } catch (ExecutionException e) {
      switch (e.getCause()) {
        case QuorumqException failure -> throw failure.copy();
        case RuntimeException failure -> throw failure;
        default -> throw (Error) e.getCause();
      }
    }
  }

  private void run() {
    try {
      connectAndServe();
    } catch (CancellationException stoppedWhileOpening) {
      // That is an ordinary end.
    } catch (RuntimeException | Error e) {
      finished.completeExceptionally(e);
      started.completeExceptionally(e);
    }
    finished.complete(null);
    started.complete(null);
  }

  private void connectAndServe() {
    QuorumqClient client = givenClient == null ? QuorumqClient.connect() : givenClient;
    if (stopsAtExit) {
      client.resources.stopAtExit(this);
    }
    try {
      serve(client);
    } finally {
      if (givenClient == null) {
        client.close();
      }
    }
  }

  private void serve(QuorumqClient client) {
    try {
      registrations.forEach(registration -> consumers.add(open(client, registration)));
      for (int index = 0; index < consumers.size(); index++) {
        startHandlers(client, consumers.get(index), registrations.get(index));
      }
      started.complete(null);
      Time.awaitQuietly(stopping, Time.NEVER);
    } finally {
      beginClosing();
      closeConsumers();
    }
    consumers.forEach(RecordConsumer::throwFailure);
    await(stopping); // Throws if the handlers of a consumer could not be started.
  }

  private static RecordConsumer open(QuorumqClient client, Registration registration) {
    if (registration.declares()) {
      client.admin().declareTopic(registration.topic());
      client.admin().declareSubscription(registration.topic(), registration.subscription());
    }
    var options = client.consumer(registration.topic(), registration.subscription());
    registration.consumerOptions().accept(options);
    return options.open();
  }

  private synchronized void beginClosing() {
    closing = true;
    Thread.interrupted();
  }

  private void startHandlers(
      QuorumqClient client, RecordConsumer consumer, Registration registration) {
    RecordHandler handler = record -> registration.handler().handle(record, consumer, client);
    // After a failure, `run` returns only when the consumer's other handlers have finished.
    consumer.ended().thenRun(() -> stopping.complete(null));
    NEW_THREAD.execute(() -> {
      try {
        consumer.run(registration.concurrency(), handler);
        stopping.complete(null);
      } catch (RuntimeException | Error e) {
        stopping.completeExceptionally(e);
      }
    });
  }

  /** Closes them in parallel, because each may wait for a cluster that does not answer. */
  private void closeConsumers() {
    consumers.forEach(RecordConsumer::stop);
    long deadline = Time.after(shutdownTimeout);
    List<CompletableFuture<Void>> closing =
        consumers.stream()
            .map(consumer -> CompletableFuture.runAsync(() -> consumer.close(deadline), NEW_THREAD))
            .toList();
    closing.forEach(closed -> Time.awaitQuietly(closed, Time.NEVER));
  }
}
