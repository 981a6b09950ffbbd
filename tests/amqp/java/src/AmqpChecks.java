import static java.nio.charset.StandardCharsets.UTF_8;

import com.rabbitmq.client.AMQP;
import com.rabbitmq.client.Channel;
import com.rabbitmq.client.Connection;
import com.rabbitmq.client.ConnectionFactory;
import com.rabbitmq.client.Delivery;
import com.rabbitmq.client.MessageProperties;
import com.rabbitmq.client.RpcClient;
import com.rabbitmq.client.RpcClientParams;
import com.rabbitmq.client.ShutdownSignalException;
import java.io.FileInputStream;
import java.io.IOException;
import java.math.BigDecimal;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.Date;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeSet;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** Uses the RabbitMQ Java client as an application would. A check throws if it fails. */
public final class AmqpChecks {
  private static final int PATIENCE_MS = 45_000;
  private static final int MESSAGES = 500;

  private final List<Connection> connections = new ArrayList<>();
  private final String name;

  private AmqpChecks(String name) {
    this.name = name;
  }

  /** Takes the URLs of three nodes and a prefix for names, and prints each check that passes. */
  public static void main(String[] arguments) throws Exception {
    var checks = new AmqpChecks(arguments[1]);
    try {
      for (String url : arguments[0].split(",")) {
        checks.connections.add(connect(url));
      }
      checks.workQueue();
      checks.exchange("fanout", "", "", List.of("a.x", "b.x", "a"), List.of("a.x", "b.x", "a"));
      checks.exchange("direct", "a", "b.x", List.of("a"), List.of("b.x"));
      checks.exchange("topic", "a.#", "*.x", List.of("a.x", "a"), List.of("a.x", "b.x"));
      checks.rpc();
      checks.confirms();
      checks.headers();
      if (System.getenv("AMQP_CA_FILE") != null) {
        var channel = checks.channel(0);
        expect(403, refusal(() -> channel.queueDeclare("forbidden", true, false, false, null)));
        System.out.println("rights");
      }
    } finally {
      for (Connection connection : checks.connections) {
        connection.close();
      }
    }
  }

  private static Connection connect(String url) throws Exception {
    var factory = new ConnectionFactory();
    String authority = System.getenv("AMQP_CA_FILE");
    if (authority != null) {
      var store = KeyStore.getInstance(KeyStore.getDefaultType());
      store.load(null, null);
      try (var file = new FileInputStream(authority)) {
        var certificate = CertificateFactory.getInstance("X.509").generateCertificate(file);
        store.setCertificateEntry("authority", certificate);
      }
      var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
      trust.init(store);
      var context = SSLContext.getInstance("TLS");
      context.init(null, trust.getTrustManagers(), null);
      factory.useSslProtocol(context);
      factory.enableHostnameVerification();
    }
    factory.setUri(url);
    return factory.newConnection();
  }

  private void workQueue() throws Exception {
    var sender = channel(0);
    String queue = sender.queueDeclare(name + "-work", true, false, false, null).getQueue();
    var workers = List.of(channel(1), channel(2));
    var inboxes = new ArrayList<BlockingQueue<Delivery>>();
    for (Channel worker : workers) {
      worker.basicQos(1);
      inboxes.add(consume(worker, queue, false));
    }
    for (String body : List.of("a", "b", "c")) {
      sender.basicPublish("", queue, MessageProperties.PERSISTENT_BASIC, body.getBytes(UTF_8));
    }
    String abandoned = text(next(inboxes.get(0)));
    var done = new TreeSet<String>();
    for (int count = 0; count < 3; count++) {
      if (count == 2) {
        workers.get(0).close();
      }
      var delivery = next(inboxes.get(1));
      expect(text(delivery).equals(abandoned), delivery.getEnvelope().isRedeliver());
      done.add(text(delivery));
      workers.get(1).basicAck(delivery.getEnvelope().getDeliveryTag(), false);
    }
    expect(List.of("a", "b", "c"), List.copyOf(done));
    System.out.println("work queue");
  }

  private void exchange(
      String type, String firstKey, String secondKey, List<String> first, List<String> second)
      throws Exception {
    String exchange = name + "-" + type;
    var sender = channel(0);
    sender.exchangeDeclare(exchange, type);
    var inboxes = new ArrayList<BlockingQueue<Delivery>>();
    for (String key : List.of(firstKey, secondKey)) {
      var receiver = channel(1 + inboxes.size());
      String queue = receiver.queueDeclare().getQueue();
      receiver.queueBind(queue, exchange, key);
      receiver.queueBind(queue, exchange, "end");
      inboxes.add(consume(receiver, queue, true));
    }
    for (String key : List.of("a.x", "b.x", "a", "end")) {
      sender.basicPublish(exchange, key, null, key.getBytes(UTF_8));
    }
    for (var expected : List.of(first, second)) {
      var inbox = inboxes.remove(0);
      for (String key : expected) {
        expect(key, text(next(inbox)));
      }
      expect("end", text(next(inbox)));
    }
    System.out.println(type);
  }

  private void rpc() throws Exception {
    var server = channel(1);
    String queue = server.queueDeclare(name + "-rpc", true, false, false, null).getQueue();
    server.basicConsume(
        queue,
        (tag, request) -> {
          var asked = request.getProperties();
          var reply = new AMQP.BasicProperties.Builder().correlationId(asked.getCorrelationId());
          byte[] body = (text(request) + "!").getBytes(UTF_8);
          server.basicPublish("", asked.getReplyTo(), reply.build(), body);
          server.basicAck(request.getEnvelope().getDeliveryTag(), false);
        },
        tag -> {});
    var caller = channel(0);
    for (String replies : List.of(caller.queueDeclare().getQueue(), "amq.rabbitmq.reply-to")) {
      var settings = new RpcClientParams().channel(caller).exchange("").routingKey(queue);
      try (var client = new RpcClient(settings.replyTo(replies).timeout(PATIENCE_MS))) {
        expect("one!", client.stringCall("one"));
        expect("two!", client.stringCall("two"));
      }
    }
    System.out.println("rpc");
  }

  private void confirms() throws Exception {
    var sender = channel(0);
    String queue = sender.queueDeclare(name + "-confirms", true, false, false, null).getQueue();
    var returned = new LinkedBlockingQueue<Integer>();
    sender.addReturnListener(message -> returned.add(message.getReplyCode()));
    sender.confirmSelect();
    for (int number = 0; number < MESSAGES; number++) {
      sender.basicPublish("", queue, null, String.valueOf(number).getBytes(UTF_8));
    }
    sender.basicPublish("", name + "-missing", true, null, new byte[0]);
    sender.waitForConfirmsOrDie(PATIENCE_MS);
    expect(AMQP.NO_ROUTE, returned.poll());
    var receiver = channel(2);
    expect((long) MESSAGES, receiver.messageCount(queue));
    var inbox = consume(receiver, queue, true);
    for (int number = 0; number < MESSAGES; number++) {
      expect(String.valueOf(number), text(next(inbox)));
    }
    expect(406, refusal(() -> sender.queueDeclare(queue, false, false, false, null)));
    System.out.println("confirms");
  }

  private void headers() throws Exception {
    var sender = channel(0);
    String queue = sender.queueDeclare(name + "-headers", true, false, false, null).getQueue();
    List<Object> values =
        List.of((byte) 1, (short) 1, 1, 1L, 0.1f, 0.1, new BigDecimal("1.50"), new Date(5000));
    Map<String, Object> headers = Map.of("values", values, "table", Map.of("flag", true));
    var properties = new AMQP.BasicProperties.Builder().headers(headers).appId("java").build();
    sender.txSelect();
    sender.basicPublish("", queue, properties, new byte[0]);
    sender.txCommit();
    expect(properties, channel(1).basicGet(queue, true).getProps());
    System.out.println("headers");
  }

  private Channel channel(int node) throws IOException {
    return connections.get(node).createChannel();
  }

  private static BlockingQueue<Delivery> consume(Channel channel, String queue, boolean noAck)
      throws IOException {
    var inbox = new LinkedBlockingQueue<Delivery>();
    channel.basicConsume(queue, noAck, (tag, delivery) -> inbox.add(delivery), tag -> {});
    return inbox;
  }

  private static Delivery next(BlockingQueue<Delivery> inbox) throws InterruptedException {
    return Objects.requireNonNull(inbox.poll(PATIENCE_MS, TimeUnit.MILLISECONDS), "no delivery");
  }

  private static String text(Delivery delivery) {
    return new String(delivery.getBody(), UTF_8);
  }

  /** Returns the reply code with which the broker closes the channel. */
  private static int refusal(Callable<Object> method) throws Exception {
    try {
      throw new AssertionError("not refused: " + method.call());
    } catch (IOException error) {
      var signal = (ShutdownSignalException) error.getCause();
      return ((AMQP.Channel.Close) signal.getReason()).getReplyCode();
    }
  }

  private static void expect(Object expected, Object found) {
    if (!Objects.equals(expected, found)) {
      throw new AssertionError("expected " + expected + " but found " + found);
    }
  }
}
