package io.quorumq.client;

import java.time.Duration;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** A monotonic clock in nanoseconds, and waits that follow the library's rule for interrupts. */
final class Time {
  static final long MILLISECOND = 1_000_000;
  static final long SECOND = 1_000 * MILLISECOND;
  static final long NEVER = Long.MAX_VALUE;

  private static final long ORIGIN = System.nanoTime();

  private Time() {}

  /** Returns a time that is never negative, so that times can be compared directly. */
  static long now() {
    return System.nanoTime() - ORIGIN;
  }

  static long after(Duration timeout) {
    return timeout.compareTo(Arguments.YEAR) > 0 ? NEVER : now() + timeout.toNanos();
  }

  /** Waits on a monitor that the caller holds. Returns false if the deadline has already passed. */
  static boolean await(Object monitor, long deadline) {
    long left = deadline - now();
    try {
      TimeUnit.NANOSECONDS.timedWait(monitor, left);
    } catch (InterruptedException e) {
      throw interrupted();
    }
    return left > 0;
  }

  /** Returns the result of a future, or throws its failure with the caller's stack trace. */
  static <T> T await(CompletableFuture<T> future) {
    try {
      return future.get();
    } catch (InterruptedException e) {
      throw interrupted();
    } catch (ExecutionException e) {
      throw ((QuorumqException) e.getCause()).copy();
    }
  }

  /** Returns whether the future has completed, in any way, by the deadline. */
  static boolean awaitDone(Future<?> future, long deadline) {
    try {
      future.get(deadline - now(), TimeUnit.NANOSECONDS);
    } catch (InterruptedException e) {
      throw interrupted();
    } catch (ExecutionException | TimeoutException e) {
      // The result tells the two apart.
    }
    return future.isDone();
  }

  /** Waits for a step of closing, which an interrupt does not cut short. */
  static void awaitQuietly(Future<?> future, long deadline) {
    boolean interrupted = false;
    while (!future.isDone() && now() < deadline) {
      try {
        future.get(deadline - now(), TimeUnit.NANOSECONDS);
      } catch (InterruptedException e) {
        interrupted = true;
      } catch (ExecutionException | TimeoutException e) {
        break;
      }
    }
    if (interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  static CancellationException interrupted() {
    Thread.currentThread().interrupt();
    return new CancellationException("the thread was interrupted");
  }
}
