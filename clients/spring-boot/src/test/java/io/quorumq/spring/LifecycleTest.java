package io.quorumq.spring;

import static io.quorumq.spring.Applications.OTHER;
import static io.quorumq.spring.Applications.PATIENCE;
import static io.quorumq.spring.Applications.application;
import static io.quorumq.spring.Applications.firstRecord;
import static io.quorumq.spring.Applications.next;
import static io.quorumq.spring.Applications.starterAlone;
import static java.util.concurrent.TimeUnit.SECONDS;
import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import io.quorumq.client.LeasedRecord;
import io.quorumq.client.QuorumqClient;
import io.quorumq.client.RecordConsumer;
import java.util.List;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.health.contributor.Status;
import org.springframework.context.ConfigurableApplicationContext;

/** Tests how listeners start and stop, and what the health indicator says about them. */
class LifecycleTest {
  static class Slow {
    final BlockingQueue<String> started = new LinkedBlockingQueue<>();
    final CountDownLatch finish = new CountDownLatch(1);
    private final QuorumqClient client;

    Slow(QuorumqClient client) {
      this.client = client;
    }

    @QuorumqListener(topic = "${topic}", subscription = "workers", declare = true)
    void work(String job) throws InterruptedException {
      started.add(job);
      finish.await();
      client.send("finished", job);
    }
  }

  static class Recording {
    final BlockingQueue<String> seen = new LinkedBlockingQueue<>();

    @QuorumqListener(topic = "${topic}", subscription = "workers", declare = true)
    void work(String job) {
      seen.add(job);
    }
  }

  @Test
  void aShutdownWaitsForTheRunningMethodAndReleasesOtherRecords() throws Exception {
    OTHER.admin().createTopic("finished");
    ConfigurableApplicationContext context = application(Slow.class).properties("topic=slow").run();
    Slow listener = context.getBean(Slow.class);
    OTHER.send("slow", "running");
    assertThat(next(listener.started)).isEqualTo("running");
    OTHER.send("slow", "waiting");

    CompletableFuture<Void> closed = CompletableFuture.runAsync(context::close);
    try (RecordConsumer successor = OTHER.consumer("slow", "workers").open()) {
      LeasedRecord released = successor.receive(PATIENCE).orElseThrow();
      assertThat(released.valueAsString()).isEqualTo("waiting");
      assertThat(released.failedAttempts()).isZero();
      released.ack();
      assertThat(closed).isNotDone();
      listener.finish.countDown();
      closed.get(PATIENCE.toSeconds(), SECONDS);
      assertThat(firstRecord("finished").valueAsString()).isEqualTo("running");

      OTHER.send("slow", "later");
      assertThat(successor.receive(PATIENCE).orElseThrow().valueAsString()).isEqualTo("later");
    }
  }

  @Test
  void aMethodThatOutlastsTheShutdownTimeoutLosesNoAttempt() {
    starterAlone()
        .withBean(Slow.class)
        .withPropertyValues("topic=stuck", "quorumq.listener.shutdown-timeout=50ms")
        .run(context -> {
          OTHER.send("stuck", "job");
          next(context.getBean(Slow.class).started);
        });
    try (RecordConsumer successor = OTHER.consumer("stuck", "workers").open()) {
      assertThat(successor.receive(PATIENCE).orElseThrow().failedAttempts()).isZero();
    }
  }

  @Test
  void listenersCanBeStartedLaterAndAgain() {
    starterAlone()
        .withBean(Recording.class)
        .withPropertyValues("topic=manual", "quorumq.listener.auto-startup=false")
        .run(context -> {
          QuorumqListeners listeners = context.getBean(QuorumqListeners.class);
          for (String job : List.of("first", "second")) {
            assertThat(listeners.isRunning()).isFalse();
            listeners.start();
            OTHER.send("manual", job);
            assertThat(next(context.getBean(Recording.class).seen)).isEqualTo(job);
            listeners.stop();
          }
        });
  }

  @Test
  void aListenerThatFailsPermanentlyClosesTheApplication() {
    try (var context = application(Recording.class).properties("topic=doomed").run()) {
      OTHER.admin().deleteSubscription("doomed", "workers");
      await().atMost(PATIENCE).until(() -> !context.isActive());
    }
  }

  @Test
  void healthFollowsTheStatusOfTheClient() {
    try (var context = application(Recording.class).properties("topic=healthy").run()) {
      HealthIndicator indicator = context.getBean("quorumqHealthIndicator", HealthIndicator.class);
      Health health = indicator.health();
      assertThat(health.getStatus()).isEqualTo(Status.UP);
      assertThat(health.getDetails().get("consumers"))
          .isEqualTo(List.of(Map.of("topic", "healthy", "subscription", "workers", "ready", true)));

      OTHER.admin().declareSubscription("healthy", "other");
      context.getBean(QuorumqClient.class).consumer("healthy", "other").open();
      OTHER.admin().deleteSubscription("healthy", "other");
      await().atMost(PATIENCE).until(() -> indicator.health().getStatus().equals(Status.DOWN));
      assertThat(indicator.health().getDetails().toString()).contains("SUBSCRIPTION_NOT_FOUND");
    }
  }
}
