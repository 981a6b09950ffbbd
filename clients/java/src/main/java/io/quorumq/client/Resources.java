package io.quorumq.client;

import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;

/** The open producers, readers and consumers of a client, which it closes or flushes at the end. */
final class Resources {
  private static final long EXIT_FLUSH_TIMEOUT = 10 * Time.SECOND;

  final Set<RecordConsumer> consumers = ConcurrentHashMap.newKeySet();
  final Set<ConsumerHealth> consumerHealths = ConcurrentHashMap.newKeySet();
  final Set<RecordReader> readers = ConcurrentHashMap.newKeySet();
  final Set<RecordProducer> producers = ConcurrentHashMap.newKeySet();
  final Set<Transaction> transactions = ConcurrentHashMap.newKeySet();

  private final Set<RunnerThread> runners = ConcurrentHashMap.newKeySet();
  private final Thread exitHook = Loop.daemons("quorumq-exit").newThread(this::flushAtExit);
  private volatile boolean sealed;

  Resources() {
    unlessExiting(() -> Runtime.getRuntime().addShutdownHook(exitHook));
  }

  /** Registers a resource, unless the client was closed while it was being opened. */
  <T> T add(Set<T> group, T resource, Runnable close) {
    group.add(resource);
    if (sealed) {
      close.run();
      throw Errors.closed("the client");
    }
    return resource;
  }

  /** Makes the JVM wait for a runner's shutdown, before it flushes what the handlers have sent. */
  void stopAtExit(RunnerThread runner) {
    runners.add(runner);
    runner.finished.whenComplete((_, _) -> runners.remove(runner));
  }

  /** Closes everything, and throws the first failure of a producer. */
  void close() {
    // Consumers go first, because their handlers may still open and use producers.
    consumers.forEach(RecordConsumer::stop);
    consumers.forEach(RecordConsumer::close);
    sealed = true;
    consumers.forEach(RecordConsumer::close);
    transactions.forEach(Transaction::abort);
    readers.forEach(RecordReader::close);
    RuntimeException failure = null;
    for (RecordProducer producer : producers) {
      try {
        producer.close();
      } catch (QuorumqException | CancellationException e) {
        if (failure == null) {
          failure = e;
        } else {
          failure.addSuppressed(e);
        }
      }
    }
    unlessExiting(() -> Runtime.getRuntime().removeShutdownHook(exitHook));
    if (failure != null) {
      throw failure;
    }
  }

  /** Closes nothing, because the program's own shutdown hooks run at the same time. */
  private void flushAtExit() {
    runners.forEach(RunnerThread::stop);
    runners.forEach(RunnerThread::stopAndWait);
    long deadline = Time.now() + EXIT_FLUSH_TIMEOUT;
    producers.forEach(RecordProducer::endLinger);
    consumers.forEach(consumer -> consumer.flushAtExit(deadline));
    producers.forEach(producer -> producer.flushAtExit(deadline));
  }

  private static void unlessExiting(Runnable changeHooks) {
    try {
      changeHooks.run();
    } catch (IllegalStateException exiting) {
      // Hooks cannot be changed once they run.
    }
  }
}
