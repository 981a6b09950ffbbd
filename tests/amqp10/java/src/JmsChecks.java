import jakarta.jms.Connection;
import jakarta.jms.Destination;
import jakarta.jms.InvalidClientIDException;
import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.MessageConsumer;
import jakarta.jms.MessageProducer;
import jakarta.jms.Session;
import jakarta.jms.StreamMessage;
import jakarta.jms.TransactionRolledBackException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.qpid.jms.JmsConnectionFactory;

/** Runs Qpid JMS. See programs.py for the arguments. */
final class JmsChecks {
  private static final long PATIENCE_MS = 60_000;

  private interface Call {
    void run() throws JMSException;
  }

  private final Connection connection;
  private final Session session;
  private final MessageProducer producer;
  private final String name;

  private JmsChecks(Connection connection, String name) throws JMSException {
    this.connection = connection;
    this.session = connection.createSession();
    this.producer = session.createProducer(null);
    this.name = name;
  }

  public static void main(String[] args) throws Exception {
    var uri =
        "failover:(amqp://" + args[1].replace(",", ",amqp://") + ")?failover.maxReconnectDelay=500";
    try (var connection = new JmsConnectionFactory(uri).createConnection()) {
      connection.setClientID(args[2]);
      connection.start();
      var checks = new JmsChecks(connection, args[2]);
      if (args[0].equals("failover")) {
        checks.failover();
        return;
      }
      var otherNode =
          new JmsConnectionFactory("amqp://" + args[1].split(",")[1] + "?jms.prefetchPolicy.all=0");
      try (var same = otherNode.createConnection();
          var other = otherNode.createConnection()) {
        expectFailure(InvalidClientIDException.class, () -> same.setClientID(args[2]));
        other.start();
        var puller = new JmsChecks(other, args[2]);
        checks.bodies();
        checks.queues(puller);
        checks.topics(puller);
        checks.requests(puller);
        checks.transactions();
        checks.redelivery(new JmsConnectionFactory(uri));
      }
    }
  }

  private void bodies() throws JMSException {
    var queue = session.createQueue(name);
    var map = session.createMapMessage();
    map.setInt("n", 1);
    var stream = session.createStreamMessage();
    stream.writeChar('é');
    var bytes = session.createBytesMessage();
    bytes.writeLong(1);
    for (var one : List.of(map, stream, bytes, session.createObjectMessage(7))) {
      producer.send(queue, one);
    }
    try (var consumer = session.createConsumer(queue)) {
      Checks.expect(Map.of("n", 1), next(consumer).getBody(Map.class));
      Checks.expect('é', ((StreamMessage) next(consumer)).readObject());
      Checks.expect(8, next(consumer).getBody(byte[].class).length);
      Checks.expect(7, next(consumer).getBody(Integer.class));
    }
    System.out.println("bodies");
  }

  private void queues(JmsChecks puller) throws JMSException {
    var queue = session.createQueue(name);
    send(queue, 0, 5);
    var browsed = new ArrayList<String>();
    for (var all = session.createBrowser(queue, "n > 2").getEnumeration();
        all.hasMoreElements(); ) {
      browsed.add(((Message) all.nextElement()).getBody(String.class));
    }
    Checks.expect(List.of("3", "4"), browsed);
    Checks.expect(
        List.of("1", "2"), rest(puller.session.createConsumer(queue, "n BETWEEN 1 AND 2")));
    // Spring's JmsTemplate receives like this. What is only prefetched must not count as delivered.
    for (var number : List.of(0, 3, 4)) {
      try (var consumer = session.createConsumer(queue)) {
        var message = next(consumer);
        Checks.expect(number, message.getObjectProperty("n"));
        Checks.expect(false, message.getJMSRedelivered());
      }
    }
    var delaying = session.createProducer(queue);
    delaying.setDeliveryDelay(300);
    delaying.send(session.createMessage());
    try (var consumer = session.createConsumer(queue)) {
      Checks.expect(true, next(consumer).getJMSDeliveryTime() <= System.currentTimeMillis());
      Checks.expect(false, session.createBrowser(queue).getEnumeration().hasMoreElements());
    }
    System.out.println("queues");
  }

  private void topics(JmsChecks other) throws JMSException {
    var topic = session.createTopic("news." + name);
    session.createDurableConsumer(topic, "kept", "n > 0", true).close();
    var live = session.createConsumer(topic);
    other.send(topic, 0, 2);
    send(topic, 2, 3);
    Checks.expect(List.of("0", "1", "2"), rest(live));
    Checks.expect(List.of("1"), rest(session.createDurableConsumer(topic, "kept", "n > 0", true)));
    session.unsubscribe("kept");
    expectFailure(InvalidDestinationException.class, () -> session.unsubscribe("kept"));
    expectFailure(JMSException.class, () -> session.createSharedConsumer(topic, "shared"));
    System.out.println("topics");
  }

  private void requests(JmsChecks responder) throws JMSException {
    var queue = session.createQueue(name);
    var temporary = session.createTemporaryQueue();
    for (var replies : List.of(temporary, session.createTemporaryTopic())) {
      try (var inbox = session.createConsumer(replies);
          var requests = responder.session.createConsumer(queue)) {
        var request = session.createMessage();
        request.setJMSReplyTo(replies);
        producer.send(queue, request);
        responder.send(next(requests).getJMSReplyTo(), 7, 8);
        Checks.expect("7", next(inbox).getBody(String.class));
      }
    }
    temporary.delete();
    System.out.println("requests");
  }

  private void transactions() throws JMSException {
    for (var address : List.of(name, "/queues/" + name)) {
      var queue = session.createQueue(address);
      send(queue, 0, 2);
      try (var work = connection.createSession(Session.SESSION_TRANSACTED)) {
        var consumer = work.createConsumer(queue);
        var sender = work.createProducer(queue);
        sender.send(next(consumer));
        work.rollback();
        var again = next(consumer);
        Checks.expect(2, again.getIntProperty("JMSXDeliveryCount"));
        sender.send(again);
        work.commit();
      }
      Checks.expect(List.of("1", "0"), rest(session.createConsumer(queue)));
    }
    rollBackPrefetch(session.createTopic("prices." + name));
    System.out.println("transactions");
  }

  private void rollBackPrefetch(Destination destination) throws JMSException {
    try (var work = connection.createSession(Session.SESSION_TRANSACTED)) {
      var consumer = work.createConsumer(destination);
      send(destination, 0, 3);
      next(consumer);
      work.rollback();
      Checks.expect(true, next(consumer).getJMSRedelivered());
      Checks.expect(List.of("1", "2"), rest(consumer));
    }
  }

  private void redelivery(JmsConnectionFactory factory) throws JMSException {
    var queue = session.createQueue(name);
    send(queue, 0, 2);
    for (int mode : List.of(Session.CLIENT_ACKNOWLEDGE, Session.SESSION_TRANSACTED)) {
      try (var own = factory.createConnection()) {
        own.start();
        try (var closed = own.createSession(mode);
            var consumer = closed.createConsumer(queue)) {
          next(consumer);
        }
        next(own.createSession(mode).createConsumer(queue));
      }
    }
    try (var consumer = session.createConsumer(queue)) {
      Checks.expect(5, next(consumer).getIntProperty("JMSXDeliveryCount"));
      Checks.expect(1, next(consumer).getIntProperty("JMSXDeliveryCount"));
    }
    System.out.println("redelivery");
  }

  private void failover() throws Exception {
    var queue = session.createQueue(name);
    var topic = session.createTopic("news." + name);
    var durable = session.createDurableConsumer(topic, "kept");
    var work = connection.createSession(Session.SESSION_TRANSACTED);
    work.createProducer(queue).send(work.createTextMessage("uncommitted"));
    send(queue, 0, 20);
    send(topic, 0, 1);
    Checks.awaitNodeLoss();
    send(queue, 20, 40);
    expectFailure(TransactionRolledBackException.class, work::commit);
    Checks.expect("0", next(durable).getBody(String.class));
    var consumer = work.createConsumer(queue);
    Checks.printAllBodies(() -> next(consumer).getBody(String.class));
    work.commit();
  }

  private void send(Destination destination, int first, int end) throws JMSException {
    for (int number = first; number < end; number++) {
      var message = session.createTextMessage(String.valueOf(number));
      message.setIntProperty("n", number);
      producer.send(destination, message);
    }
  }

  private static Message next(MessageConsumer consumer) throws JMSException {
    return consumer.receive(PATIENCE_MS);
  }

  /** Receives until a drain finds nothing, and closes the consumer. */
  private static List<String> rest(MessageConsumer consumer) throws JMSException {
    var bodies = new ArrayList<String>();
    for (var one = consumer.receiveNoWait(); one != null; one = consumer.receiveNoWait()) {
      bodies.add(one.getBody(String.class));
    }
    consumer.close();
    return bodies;
  }

  private static void expectFailure(Class<? extends JMSException> kind, Call call)
      throws JMSException {
    try {
      call.run();
    } catch (JMSException failure) {
      if (kind.isInstance(failure)) {
        return;
      }
      throw failure;
    }
    throw new AssertionError("expected " + kind);
  }
}
