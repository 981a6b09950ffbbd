import static java.util.concurrent.TimeUnit.SECONDS;

import io.vertx.amqp.AmqpClient;
import io.vertx.amqp.AmqpClientOptions;
import io.vertx.amqp.AmqpConnection;
import io.vertx.amqp.AmqpMessage;
import io.vertx.amqp.AmqpReceiver;
import io.vertx.amqp.AmqpReceiverOptions;
import io.vertx.core.Vertx;
import io.vertx.core.json.JsonObject;
import java.net.URI;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** Runs the client of Vert.x and Quarkus, in the mode `failover` of programs.py. */
final class VertxChecks {
  private final AmqpConnection connection;
  private final BlockingQueue<AmqpMessage> inbox = new LinkedBlockingQueue<>();

  private VertxChecks(Vertx vertx, String node, String name) {
    var uri = URI.create("amqp://" + node);
    var options =
        new AmqpClientOptions().setHost(uri.getHost()).setPort(uri.getPort()).setContainerId(name);
    connection = AmqpClient.create(vertx, options).connect().await();
  }

  public static void main(String[] args) throws Exception {
    var nodes = args[1].split(",");
    var name = args[2];
    var vertx = Vertx.vertx();
    try {
      var topic = "news." + name;
      var earlier = new VertxChecks(vertx, nodes[1], name);
      earlier.subscribe(topic).close().await();
      earlier.send("topic://" + topic, 0, 3);
      earlier.connection.close().await();
      var first = new VertxChecks(vertx, nodes[0], name);
      first.subscribe(topic).handler(first.inbox::add);
      Checks.expect("1", first.next());
      first.replies();
      first.send(name, 0, 20);
      Checks.awaitNodeLoss();
      // This client leaves reconnecting to its application.
      var second = new VertxChecks(vertx, nodes[1], name);
      second.send(name, 20, 40);
      second.connection.createReceiver(name).await().handler(second.inbox::add);
      Checks.printAllBodies(second::next);
      second.connection.close().await();
    } finally {
      vertx.close().await();
    }
  }

  private AmqpReceiver subscribe(String topic) {
    var options =
        new AmqpReceiverOptions().setDurable(true).setLinkName("kept").setSelector("n = 1");
    options.addCapability("topic");
    return connection.createReceiver(topic, options).await();
  }

  private void replies() throws InterruptedException {
    send(connection.createDynamicReceiver().await().handler(inbox::add).address(), 7, 8);
    Checks.expect("7", next());
  }

  private void send(String address, int first, int end) {
    var sender = connection.createAnonymousSender().await();
    for (int number = first; number < end; number++) {
      var message = AmqpMessage.create().address(address).withBody(String.valueOf(number));
      sender.sendWithAck(message.applicationProperties(JsonObject.of("n", number)).build()).await();
    }
  }

  private String next() throws InterruptedException {
    return inbox.poll(60, SECONDS).bodyAsString();
  }
}
