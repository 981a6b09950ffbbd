import static java.util.concurrent.TimeUnit.SECONDS;

import com.rabbitmq.client.amqp.Address;
import com.rabbitmq.client.amqp.AmqpException;
import java.net.URI;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import org.springframework.amqp.client.AmqpClient;
import org.springframework.amqp.client.annotation.AmqpListener;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.rabbit.annotation.RabbitListener;
import org.springframework.amqp.rabbitmq.client.RabbitAmqpTemplate;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.amqp.autoconfigure.AmqpAutoConfiguration;
import org.springframework.boot.amqp.autoconfigure.ConnectionOptionsCustomizer;
import org.springframework.boot.amqp.rabbitmq.autoconfigure.AmqpEnvironmentCustomizer;
import org.springframework.boot.amqp.rabbitmq.autoconfigure.AmqpRabbitAutoConfiguration;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;

/**
 * Runs an application on each of Spring Boot's two starters, in the mode `failover` of programs.py.
 * Each has a listener that lives through the loss of the node, and receives from the other.
 */
final class SpringChecks {
  private static final BlockingQueue<String> GENERIC_INBOX = new LinkedBlockingQueue<>();
  private static final BlockingQueue<String> RABBIT_INBOX = new LinkedBlockingQueue<>();
  private static final CompletableFuture<Void> RECONNECTED = new CompletableFuture<>();
  private static List<URI> nodes;
  private static String name;

  @ImportAutoConfiguration(AmqpAutoConfiguration.class)
  static class Generic {
    @Bean
    static ConnectionOptionsCustomizer failover() {
      return options -> {
        var reconnect = options.reconnectOptions().reconnectEnabled(true);
        nodes.forEach(node -> reconnect.addReconnectLocation(node.getHost(), node.getPort()));
        options.reconnectedHandler((connection, event) -> RECONNECTED.complete(null));
      };
    }

    @AmqpListener(addresses = "${queue}")
    void take(String body) {
      GENERIC_INBOX.add(body);
    }
  }

  @ImportAutoConfiguration(AmqpRabbitAutoConfiguration.class)
  static class Rabbit {
    @Bean
    static AmqpEnvironmentCustomizer failover() {
      var attempts = new AtomicInteger();
      return builder ->
          builder
              .connectionSettings()
              .addressSelector(configured -> {
                var node = nodes.get(attempts.getAndIncrement() % nodes.size());
                return new Address(node.getHost(), node.getPort());
              });
    }

    @Bean
    static Queue declared() {
      return new Queue(name + "-rabbit");
    }

    @RabbitListener(queues = "${queue}-rabbit")
    void take(String body) {
      RABBIT_INBOX.add(body);
    }
  }

  private SpringChecks() {}

  public static void main(String[] args) throws Exception {
    nodes = Arrays.stream(args[1].split(",")).map(one -> URI.create("amqp://" + one)).toList();
    name = args[2];
    try (var rabbit = start(Rabbit.class, "spring.amqp.rabbitmq");
        var generic = start(Generic.class, "spring.amqp")) {
      var client = generic.getBean(AmqpClient.class);
      var template = rabbit.getBean(RabbitAmqpTemplate.class);
      var received = new ArrayList<String>();
      for (int number = 0; number < 40; number++) {
        if (number == 20) {
          Checks.awaitNodeLoss();
          RECONNECTED.get(60, SECONDS);
        }
        var body = String.valueOf(number);
        Checks.expect(true, client.to(name + "-rabbit").body(body).send().get(60, SECONDS));
        await(RABBIT_INBOX, body);
        publish(template, body);
        received.add(await(GENERIC_INBOX, body));
      }
      received.forEach(System.out::println);
    }
  }

  private static ConfigurableApplicationContext start(Class<?> application, String prefix) {
    return SpringApplication.run(
        application,
        "--spring.main.banner-mode=off",
        "--queue=" + name,
        "--" + prefix + ".host=" + nodes.get(0).getHost(),
        "--" + prefix + ".port=" + nodes.get(0).getPort());
  }

  /** The client recovers its consumers before its publishers, which refuse messages until then. */
  private static void publish(RabbitAmqpTemplate template, String body) throws Exception {
    while (true) {
      try {
        Checks.expect(true, template.convertAndSend(name, body).get(60, SECONDS));
        return;
      } catch (AmqpException.AmqpResourceInvalidStateException recovering) {
        Thread.sleep(50);
      }
    }
  }

  /** Skips earlier messages, which return if the lost node had their acknowledgements. */
  private static String await(BlockingQueue<String> inbox, String body)
      throws InterruptedException {
    String received;
    do {
      received = inbox.poll(60, SECONDS);
    } while (Integer.parseInt(received) < Integer.parseInt(body));
    Checks.expect(body, received);
    return received;
  }
}
