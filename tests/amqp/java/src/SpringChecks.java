import static java.nio.charset.StandardCharsets.UTF_8;

import java.net.URI;
import java.util.Objects;
import org.springframework.amqp.core.BindingBuilder;
import org.springframework.amqp.core.DirectExchange;
import org.springframework.amqp.core.Message;
import org.springframework.amqp.core.Queue;
import org.springframework.amqp.rabbit.connection.CachingConnectionFactory;
import org.springframework.amqp.rabbit.core.RabbitAdmin;
import org.springframework.amqp.rabbit.core.RabbitTemplate;

/** Uses the delayed exchange of Spring AMQP as an application would. It throws if a check fails. */
@SuppressWarnings("removal") // Spring deprecates these calls, but applications still make them.
public final class SpringChecks {
  private static final long PATIENCE_MS = 45_000;
  private static final long DELAY_MS = 1_000;

  private SpringChecks() {}

  /** Takes the URL of a node and a name, and prints each body with its received delay. */
  public static void main(String[] arguments) {
    var connections = new CachingConnectionFactory(URI.create(arguments[0]));
    try {
      var exchange = new DirectExchange(arguments[1]);
      exchange.setDelayed(true);
      var queue = new Queue(arguments[1]);
      var admin = new RabbitAdmin(connections);
      admin.declareExchange(exchange);
      admin.declareQueue(queue);
      admin.declareBinding(BindingBuilder.bind(queue).to(exchange).with("key"));

      var template = new RabbitTemplate(connections);
      template.convertAndSend(exchange.getName(), "key", "prompt");
      print(template.receive(queue.getName(), PATIENCE_MS));
      var delayed = new Message("delayed".getBytes(UTF_8));
      delayed.getMessageProperties().setDelayLong(DELAY_MS);
      long sentAtMs = System.currentTimeMillis();
      template.send(exchange.getName(), "key", delayed);
      print(template.receive(queue.getName(), PATIENCE_MS));
      if (System.currentTimeMillis() - sentAtMs < DELAY_MS) {
        throw new AssertionError("the message arrived early");
      }
    } finally {
      connections.destroy();
    }
  }

  private static void print(Message message) {
    var properties = Objects.requireNonNull(message, "no message").getMessageProperties();
    System.out.println(
        new String(message.getBody(), UTF_8) + " " + properties.getReceivedDelayLong());
  }
}
