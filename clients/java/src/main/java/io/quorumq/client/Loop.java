package io.quorumq.client;

import io.grpc.netty.shaded.io.netty.channel.EventLoop;
import io.grpc.netty.shaded.io.netty.channel.EventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.SingleThreadIoEventLoop;
import io.grpc.netty.shaded.io.netty.channel.nio.NioEventLoopGroup;
import io.grpc.netty.shaded.io.netty.channel.nio.NioIoHandler;
import io.grpc.netty.shaded.io.netty.util.concurrent.DefaultThreadFactory;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/**
 * The thread on which one client does its I/O and runs its protocol logic and timers.
 *
 * <p>It is also gRPC's event loop, which saves two thread switches per request. It never blocks and
 * never runs the program's code.
 */
final class Loop implements Executor {
  private static final Logger LOG = LoggerFactory.getLogger(Loop.class);

  private final EventLoop events = newEventLoop();

  /** Runs what may block: name resolution, TLS diagnosis and the program's callbacks. */
  final ExecutorService workers = Executors.newCachedThreadPool(daemons("quorumq-worker"));

  @SuppressWarnings("deprecation")
  private static EventLoop newEventLoop() {
    ThreadFactory threads = new DefaultThreadFactory("quorumq-io", true);
    try {
      // A group would start a non-daemon thread when it shuts down, and delay the JVM's exit.
      return new SingleThreadIoEventLoop(null, threads, NioIoHandler.newFactory());
    } catch (NoClassDefFoundError olderNetty) {
      // A BOM such as Spring Boot 4.1's selects a gRPC with Netty 4.1, whose loops need a group.
      // Its next() has the same signature in both versions only through the interface.
      EventLoopGroup group = new NioEventLoopGroup(1, threads);
      return group.next();
    }
  }

  static ThreadFactory daemons(String name) {
    AtomicInteger count = new AtomicInteger();
    return task -> {
      Thread thread = new Thread(task, name + "-" + count.incrementAndGet());
      thread.setDaemon(true);
      return thread;
    };
  }

  EventLoop events() {
    return events;
  }

  /** Runs a task later, even if called from the loop. A closed loop drops it. */
  @Override
  public void execute(Runnable task) {
    try {
      events.execute(guarded(task));
    } catch (RejectedExecutionException closed) {
      LOG.trace("Dropping a task of a closed client", closed);
    }
  }

  Future<?> schedule(long delay, Runnable task) {
    try {
      return events.schedule(guarded(task), delay, TimeUnit.NANOSECONDS);
    } catch (RejectedExecutionException closed) {
      return CompletableFuture.completedFuture(null);
    }
  }

  Future<?> repeat(long period, Runnable task) {
    try {
      return events.scheduleWithFixedDelay(guarded(task), period, period, TimeUnit.NANOSECONDS);
    } catch (RejectedExecutionException closed) {
      return CompletableFuture.completedFuture(null);
    }
  }

  void close() {
    events.shutdownGracefully(0, 1, TimeUnit.SECONDS).awaitUninterruptibly(5, TimeUnit.SECONDS);
    workers.shutdown();
  }

  private static Runnable guarded(Runnable task) {
    return () -> {
      try {
        task.run();
      } catch (RuntimeException e) {
        LOG.error("A task of the quorumq client failed", e);
      }
    };
  }
}
