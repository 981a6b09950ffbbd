import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.activemq.ActiveMQConnection;
import org.apache.activemq.command.ActiveMQDestination;
import org.apache.activemq.transport.failover.FailoverTransport;

/**
 * Sends and receives through one {@code failover:} connection. It prints the address of its node
 * once it is busy, expects that node to be killed, and checks that nothing was lost.
 */
public final class FailoverApplication {
  private static final int MESSAGES_PER_PHASE = 20;

  private final Fixture fixture;
  private final ActiveMQConnection connection;
  private final Map<String, Set<String>> received = new ConcurrentHashMap<>();
  private final AtomicInteger sent = new AtomicInteger();
  private volatile int limit = Integer.MAX_VALUE;

  private FailoverApplication(Fixture fixture) throws JMSException {
    this.fixture = fixture;
    connection = fixture.open(fixture.factory(0));
    connection.setClientID(fixture.name);
    connection.start();
  }

  /** Takes a failover URL and a prefix for destinations. */
  public static void main(String[] arguments) {
    try (var fixture = new Fixture(List.of(arguments[0]), arguments[1])) {
      new FailoverApplication(fixture).run();
    } catch (Exception | AssertionError failure) {
      failure.printStackTrace();
      System.exit(1);
    }
  }

  private void run() throws Exception {
    listen(fixture.queue("-auto"), Session.AUTO_ACKNOWLEDGE);
    listen(fixture.queue("-client"), Session.CLIENT_ACKNOWLEDGE);
    listen(fixture.queue("-transacted"), Session.SESSION_TRANSACTED);
    listen(fixture.topic(), Session.AUTO_ACKNOWLEDGE);
    var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    var temporary = session.createTemporaryQueue();
    var replies = session.createConsumer(temporary);
    var senders = Executors.newCachedThreadPool();
    var counts = new HashMap<ActiveMQDestination, Future<Integer>>();
    for (var suffix : List.of("-auto", "-client", "-transacted", "-stored")) {
      counts.put(fixture.queue(suffix), senders.submit(() -> send(fixture.queue(suffix))));
    }
    counts.put(fixture.topic(), senders.submit(() -> send(fixture.topic())));
    int phase = MESSAGES_PER_PHASE * counts.size();

    Expect.eventually("messages flow", () -> sent.get() > phase);
    var failover = connection.getTransport().narrow(FailoverTransport.class);
    var first = failover.getConnectedTransport();
    System.out.println(failover.getConnectedTransportURI().getAuthority());
    Expect.eventually("the node is killed", () -> failover.getConnectedTransport() != first);
    limit = sent.get() + phase;
    for (var entry : counts.entrySet()) {
      verify(entry.getKey(), entry.getValue().get(2 * Expect.PATIENCE_MS, TimeUnit.MILLISECONDS));
    }
    senders.shutdown();
    fixture.send(temporary, "reply");
    Expect.receives(replies, "reply");
    System.out.println("nothing was lost");
  }

  private int send(Destination destination) throws JMSException {
    var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    var producer = session.createProducer(destination);
    int count = 0;
    // The last few messages are certain to be sent after the failover.
    for (int remaining = 3; remaining > 0; remaining -= sent.incrementAndGet() > limit ? 1 : 0) {
      producer.send(session.createTextMessage(Integer.toString(count++)));
    }
    return count;
  }

  private void listen(ActiveMQDestination destination, int mode) throws JMSException {
    Set<String> texts = ConcurrentHashMap.newKeySet();
    received.put(destination.getPhysicalName(), texts);
    var session = connection.createSession(mode == Session.SESSION_TRANSACTED, mode);
    var consumer =
        destination instanceof Topic topic
            ? session.createDurableSubscriber(topic, "audit")
            : session.createConsumer(destination);
    consumer.setMessageListener(message -> {
      try {
        if (mode == Session.SESSION_TRANSACTED) {
          // The input is consumed if and only if its copy is stored.
          Fixture.send(session, fixture.queue("-copies"), Expect.text(message));
          session.commit();
        } else {
          texts.add(Expect.text(message));
          message.acknowledge();
        }
      } catch (JMSException interrupted) {
        System.err.println("The message will be redelivered: " + interrupted);
        retry(session);
      }
    });
  }

  /** After a failover, the client refuses sends until the open transaction is rolled back. */
  private static void retry(Session session) {
    try {
      if (session.getTransacted()) {
        session.rollback();
      }
    } catch (JMSException failure) {
      throw new IllegalStateException(failure);
    }
  }

  private void verify(ActiveMQDestination destination, int count) throws Exception {
    var texts = Fixture.numbers(count);
    var name = destination.getPhysicalName();
    if (name.endsWith("-stored") || name.endsWith("-transacted")) {
      // The client would otherwise hide a message that the broker has stored twice.
      var factory = fixture.factory(0);
      factory.setCheckForDuplicates(false);
      var reader = fixture.open(factory);
      reader.start();
      var queue = fixture.queue(name.endsWith("-stored") ? "-stored" : "-copies");
      var consumer = reader.createSession(false, Session.AUTO_ACKNOWLEDGE).createConsumer(queue);
      Expect.receivesInAnyOrder(consumer, texts);
      fixture.send(queue, "end");
      Expect.receives(consumer, "end");
    } else {
      Expect.eventually(name + " gets all", () -> received.get(name).equals(Set.of(texts)));
    }
  }
}
