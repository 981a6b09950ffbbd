import jakarta.jms.DeliveryMode;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.ArrayList;
import java.util.Enumeration;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.apache.activemq.command.ActiveMQTopic;

/** Covers work queues, browsers, priorities and expiry. */
final class Queues {
  private Queues() {}

  @Scenario
  static void workersShareTheJobs(Fixture f) throws Exception {
    var inbox = new Inbox(f, f.queue(), 3);
    f.send(f.queue(), Fixture.numbers(60));
    var jobs = new HashSet<String>();
    var workers = new HashSet<Integer>();
    while (jobs.size() < 60) {
      var arrival = inbox.next();
      Expect.that(jobs.add(arrival.text()), "no job arrives twice");
      workers.add(arrival.consumer());
    }
    Expect.equal(Set.of(0, 1, 2), workers);
    for (int worker : workers) {
      inbox.disconnect(worker);
    }
    f.expectRemaining(f.queue());
  }

  @Scenario
  static void messagesWaitInOrder(Fixture f) throws Exception {
    f.send(f.queue(), Fixture.numbers(20));
    f.expectRemaining(f.queue(), Fixture.numbers(20));
  }

  @Scenario
  static void nonPersistentMessagesKeepTheirOrder(Fixture f) throws Exception {
    var producer = f.producer(f.queue());
    producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
    for (var text : Fixture.numbers(1_500)) {
      producer.send(f.message(text));
    }
    var last = Expect.receives(f.session(1).createConsumer(f.queue()), Fixture.numbers(1_500));
    Expect.equal(DeliveryMode.NON_PERSISTENT, last.getJMSDeliveryMode());
  }

  @Scenario
  static void aProducerWindowIsReplenished(Fixture f) throws Exception {
    var factory = f.factory(1);
    factory.setUseAsyncSend(true);
    factory.setProducerWindowSize(10_000);
    var session = f.open(factory).createSession(false, Session.AUTO_ACKNOWLEDGE);
    Fixture.send(session, f.queue(), Fixture.numbers(100));
    Fixture.disconnect(session);
    f.expectRemaining(f.queue(), Fixture.numbers(100));
  }

  @Scenario
  static void aQueueAndATopicMayShareAName(Fixture f) throws Exception {
    var topic = new ActiveMQTopic(f.name);
    var subscriber = f.session(1).createConsumer(topic);
    var anonymous = f.producer(null);
    anonymous.send(f.queue(), f.message("queued"));
    anonymous.send(topic, f.message("published"));
    Expect.receives(subscriber, "published");
    f.expectRemaining(f.queue(), "queued");
  }

  @Scenario
  static void namesMayHaveAnyCharacters(Fixture f) throws Exception {
    var queue = f.queue("/eu west:größe_#1");
    f.send(queue, "a");
    var message = Expect.receives(f.session(1).createConsumer(queue), "a");
    Expect.equal(queue, message.getJMSDestination());
  }

  @Scenario
  static void aDestroyedQueueLosesItsMessages(Fixture f) throws Exception {
    f.send(f.queue(), "old");
    f.connect(1).destroyDestination(f.queue());
    f.expectRemaining(f.queue());
  }

  @Scenario
  static void theSimplifiedApiWorks(Fixture f) throws Exception {
    try (var context = f.factory(1).createContext()) {
      context.createProducer().setProperty("size", 3).send(f.queue(), "a");
      var message = context.createConsumer(f.queue()).receive(Expect.PATIENCE_MS);
      Expect.equal("a", Expect.text(message));
      Expect.equal(3, message.getObjectProperty("size"));
    }
  }

  @Scenario
  static void browsingLeavesMessagesInPlace(Fixture f) throws Exception {
    var session = f.session(1);
    Expect.equal(List.of(), browse(session, f.queue(), null));
    f.send(f.queue(), f.message("a", "n", 1), f.message("b", "n", 2), f.message("c", "n", 3));
    Expect.equal(List.of("a", "b", "c"), browse(session, f.queue(), null));
    Expect.equal(List.of("a", "c"), browse(session, f.queue(), "n <> 2"));
    Expect.deliveryCount(1, Expect.receives(session.createConsumer(f.queue()), "a"));
    Fixture.disconnect(session);
    Expect.equal(List.of("b", "c"), browse(f.session(2), f.queue(), null));
  }

  @Scenario
  static void browsingGoesBeyondThePrefetch(Fixture f) throws Exception {
    f.send(f.queue(), Fixture.numbers(25));
    for (int prefetch : new int[] {0, 4}) {
      var queue = f.queue("?consumer.prefetchSize=" + prefetch);
      Expect.equal(List.of(Fixture.numbers(25)), browse(f.session(1), queue, null));
    }
  }

  @Scenario
  static void higherPrioritiesGoFirst(Fixture f) throws Exception {
    var queue = f.queue(".prioritized");
    var producer = f.producer(queue);
    for (var text : List.of("4a", "0a", "9a", "4b", "7a", "9b")) {
      producer.send(f.message(text), DeliveryMode.PERSISTENT, text.charAt(0) - '0', 0);
    }
    var consumer = f.session(1).createConsumer(queue);
    Expect.equal(9, Expect.receives(consumer, "9a", "9b").getJMSPriority());
    Expect.equal(0, Expect.receives(consumer, "7a", "4a", "4b", "0a").getJMSPriority());
  }

  @Scenario
  static void anExpiredMessageBecomesADeadLetter(Fixture f) throws Exception {
    var producer = f.producer(f.queue());
    var brief = f.message("brief", "scenario", f.name);
    producer.send(brief, DeliveryMode.PERSISTENT, Message.DEFAULT_PRIORITY, 1_000);
    var lasting = f.message("lasting");
    producer.send(lasting, DeliveryMode.PERSISTENT, Message.DEFAULT_PRIORITY, 3_600_000);
    Expect.eventually("it expires", () -> System.currentTimeMillis() > brief.getJMSExpiration());
    var received = Expect.receives(f.session(1).createConsumer(f.queue()), "lasting");
    Expect.equal(lasting.getJMSExpiration(), received.getJMSExpiration());
    Expect.equal(0L, Expect.receives(f.deadLetters(), "brief").getJMSExpiration());
  }

  static List<String> browse(Session session, Queue queue, String selector) throws JMSException {
    var texts = new ArrayList<String>();
    try (var browser = session.createBrowser(queue, selector)) {
      Enumeration<?> messages = browser.getEnumeration();
      while (messages.hasMoreElements()) {
        texts.add(Expect.text((Message) messages.nextElement()));
      }
    }
    return texts;
  }
}
