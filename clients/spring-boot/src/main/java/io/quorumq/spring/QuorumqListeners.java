package io.quorumq.spring;

import io.quorumq.client.QuorumqClient;
import io.quorumq.client.Runner;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.beans.factory.config.EmbeddedValueResolver;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.SmartLifecycle;
import org.springframework.util.StringValueResolver;

/**
 * Starts and stops all {@link QuorumqListener} methods together. Inject it to start them yourself
 * if {@code quorumq.listener.auto-startup} is false.
 *
 * <p>Running listeners keep the JVM alive. If one fails permanently, the application ends with the
 * exit code 1, so that its supervisor notices and restarts it.
 */
public final class QuorumqListeners implements SmartLifecycle {
  /**
   * The phase of Spring's Kafka listeners. They start after the web server and the task executors,
   * and stop before them.
   */
  public static final int PHASE = Integer.MAX_VALUE - 100;

  private static final Logger LOG = LoggerFactory.getLogger(QuorumqListeners.class);

  private final ConfigurableApplicationContext context;
  private final QuorumqClient client;
  private final QuorumqProperties.Listener settings;
  private volatile Run run;

  private record Run(Runner runner, CompletableFuture<Void> stopped) {}

  QuorumqListeners(
      ConfigurableApplicationContext context,
      QuorumqClient client,
      QuorumqProperties.Listener settings) {
    this.context = context;
    this.client = client;
    this.settings = settings;
  }

  /** Returns when all subscriptions are open, and throws if one cannot be opened. */
  @Override
  public synchronized void start() {
    if (isRunning()) {
      return;
    }
    List<ListenerMethod> methods = ListenerMethod.findAll(context.getBeanFactory());
    if (methods.isEmpty()) {
      return;
    }
    Runner runner = new Runner(client).shutdownTimeout(settings.shutdownTimeout());
    StringValueResolver placeholders = new EmbeddedValueResolver(context.getBeanFactory());
    methods.forEach(method -> method.register(runner, placeholders));
    CompletableFuture<Void> stopped = runner.start();
    run = new Run(runner, stopped);

    Thread launcher = Thread.currentThread();
    Thread.ofPlatform()
        .name("quorumq-listeners")
        .daemon(false)
        .start(() -> supervise(stopped, launcher));
  }

  /** Releases prefetched records, and waits for the running methods. */
  @Override
  public void stop() {
    CompletableFuture<Void> stopped = new CompletableFuture<>();
    stop(() -> stopped.complete(null));
    stopped.join();
  }

  @Override
  public void stop(Runnable callback) {
    if (isRunning()) {
      run.runner().stop();
      run.stopped().whenComplete((_, _) -> callback.run());
    } else {
      callback.run();
    }
  }

  @Override
  public boolean isRunning() {
    return run != null && !run.stopped().isDone();
  }

  @Override
  public boolean isAutoStartup() {
    return settings.autoStartup();
  }

  @Override
  public int getPhase() {
    return PHASE;
  }

  private void supervise(CompletableFuture<Void> stopped, Thread launcher) {
    try {
      stopped.join();
    } catch (CompletionException e) {
      LOG.error("Closing the application, because a quorumq listener has failed", e.getCause());
      context.close();
      exitAfter(launcher);
    }
  }

  /**
   * Replaces the exit code 0 that the JVM would have. An application's main thread ends after the
   * start. That of a test framework or a servlet container does not, and their JVM must go on.
   */
  private static void exitAfter(Thread launcher) {
    if (launcher.isDaemon()) {
      return;
    }
    try {
      launcher.join();
      System.exit(1);
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
    }
  }
}
