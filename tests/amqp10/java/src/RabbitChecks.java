import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.rabbitmq.client.amqp.AmqpException;
import com.rabbitmq.client.amqp.BackOffDelayPolicy;
import com.rabbitmq.client.amqp.Connection;
import com.rabbitmq.client.amqp.Consumer;
import com.rabbitmq.client.amqp.ConsumerBuilder;
import com.rabbitmq.client.amqp.Management;
import com.rabbitmq.client.amqp.Message;
import com.rabbitmq.client.amqp.Publisher;
import com.rabbitmq.client.amqp.Resource;
import com.rabbitmq.client.amqp.impl.AmqpEnvironmentBuilder;
import java.time.Duration;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Objects;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;

/** Runs RabbitMQ's AMQP 1.0 client. See programs.py for the arguments. */
final class RabbitChecks {
  private record Delivery(Consumer.Context context, Message message) {
    String body() {
      return new String(message.body(), UTF_8);
    }
  }

  private final Connection connection;
  private final Management management;
  private final String name;
  private final BlockingQueue<Delivery> inbox = new LinkedBlockingQueue<>();

  private RabbitChecks(Connection connection, String name) {
    this.connection = connection;
    this.management = connection.management();
    this.name = name;
  }

  public static void main(String[] args) throws Exception {
    var uris = Arrays.stream(args[1].split(",")).map(one -> "amqp://" + one);
    var attempts = new AtomicInteger();
    var recovered = new CompletableFuture<Void>();
    try (var environment = new AmqpEnvironmentBuilder().build()) {
      var builder = environment.connectionBuilder().uris(uris.toArray(String[]::new));
      builder.addressSelector(all -> all.get(attempts.getAndIncrement() % all.size()));
      builder.recovery().backOffDelayPolicy(BackOffDelayPolicy.fixed(Duration.ofMillis(200)));
      builder.listeners(change -> {
        if (change.previousState() == Resource.State.RECOVERING) {
          recovered.complete(null);
        }
      });
      var checks = new RabbitChecks(builder.build(), args[2]);
      if (args[0].equals("failover")) {
        checks.failover(recovered);
      } else {
        checks.topology();
        checks.outcomes();
        checks.requests();
        checks.stream();
      }
    }
  }

  private void topology() throws Exception {
    expect(3, management.queue(name).quorum().queue().declare().members().size());
    management.exchange(name).type(Management.ExchangeType.HEADERS).declare();
    management
        .binding()
        .sourceExchange(name)
        .destinationQueue(name)
        .key("a b")
        .argument("n", 1)
        .bind();
    var publisher = connection.publisherBuilder().exchange(name).build();
    expect(Publisher.Status.ACCEPTED, send(publisher, publisher.message().property("n", 1)));
    management
        .unbind()
        .sourceExchange(name)
        .destinationQueue(name)
        .key("a b")
        .argument("n", 1)
        .unbind();
    expect(Publisher.Status.RELEASED, send(publisher, publisher.message().property("n", 1)));
    expect(1L, management.queuePurge(name).messageCount());
    management.exchangeDelete(name);
    management.queueDelete(name);
    expectMissing(() -> management.queueInfo(name));
    expectMissing(() -> connection.publisherBuilder().exchange(name).build());
    expectMissing(() -> consumer(name).build());
    System.out.println("topology");
  }

  private void outcomes() throws Exception {
    var dead = management.queue().exclusive(true).declare().name();
    management.queue(name).deadLetterExchange("").deadLetterRoutingKey(dead).declare();
    var consumer = consumer(name).priority(1).build();
    consumer.pause();
    sendNumbers(name, 0, 1);
    expect(1L, management.queueInfo(name).messageCount());
    consumer.unpause();
    next().context().requeue();
    next().context().discard();
    consumer(dead).build();
    var letter = next();
    expect(dead, letter.message().annotation("x-routing-key"));
    letter.context().accept();
    consumer.close();
    System.out.println("outcomes");
  }

  private void requests() throws Exception {
    connection
        .responderBuilder()
        .requestQueue(name)
        .handler((context, request) ->
            context.isRequesterAlive(request) ? context.message(request.body()) : null)
        .build();
    var requester = connection.requesterBuilder().requestAddress().queue(name).requester().build();
    var reply = requester.publish(requester.message("ping".getBytes(UTF_8))).get(60, SECONDS);
    expect("ping", new String(reply.body(), UTF_8));
    System.out.println("requests");
  }

  private void stream() throws Exception {
    var stream = management.queue(name + "-log").stream().queue().declare().name();
    sendNumbers(stream, 0, 4);
    var options = consumer(stream).stream().offset(ConsumerBuilder.StreamOffsetSpecification.FIRST);
    options.filterValues("1", "3").filter().sql("n > 1");
    options.builder().build();
    expect(3L, next().message().annotation("x-stream-offset"));
    System.out.println("stream");
  }

  /** The library restores the exclusive queue and the consumer on another node. */
  private void failover(CompletableFuture<Void> recovered) throws Exception {
    var own = management.queue().exclusive(true).declare().name();
    consumer(own).build();
    sendNumbers(name, 0, 20);
    System.out.println("ready");
    System.in.read();
    recovered.get(60, SECONDS);
    sendNumbers(own, 99, 100);
    expect("99", next().body());
    sendNumbers(name, 20, 40);
    consumer(name).build();
    var seen = new HashSet<String>();
    while (seen.size() < 40) {
      var delivery = next();
      delivery.context().accept();
      seen.add(delivery.body());
      System.out.println(delivery.body());
    }
  }

  private void sendNumbers(String queue, int first, int end) throws Exception {
    try (var publisher = connection.publisherBuilder().queue(queue).build()) {
      for (int number = first; number < end; number++) {
        var text = Integer.toString(number);
        var message = publisher.message(text.getBytes(UTF_8)).property("n", number);
        message.annotation("x-stream-filter-value", text);
        expect(Publisher.Status.ACCEPTED, send(publisher, message));
      }
    }
  }

  private ConsumerBuilder consumer(String queue) {
    var builder = connection.consumerBuilder().queue(queue);
    return builder.messageHandler((context, message) -> inbox.add(new Delivery(context, message)));
  }

  private Delivery next() throws InterruptedException {
    return Objects.requireNonNull(inbox.poll(60, SECONDS), "no message has arrived");
  }

  private static Publisher.Status send(Publisher publisher, Message message) throws Exception {
    var status = new CompletableFuture<Publisher.Status>();
    publisher.publish(message, context -> status.complete(context.status()));
    return status.get(60, SECONDS);
  }

  private static void expectMissing(Runnable action) {
    try {
      action.run();
    } catch (AmqpException.AmqpEntityDoesNotExistException expected) {
      return;
    }
    throw new AssertionError("a deleted queue or exchange was found");
  }

  private static void expect(Object expected, Object actual) {
    if (!expected.equals(actual)) {
      throw new AssertionError("expected " + expected + " but got " + actual);
    }
  }
}
