import jakarta.jms.DeliveryMode;
import jakarta.jms.Session;
import java.net.Socket;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.activemq.ActiveMQMessageConsumer;
import org.apache.activemq.ActiveMQSession;
import org.apache.activemq.RedeliveryPolicy;
import org.apache.activemq.ScheduledMessage;
import org.apache.activemq.command.ActiveMQMessage;

/** Covers acknowledgement modes, prefetch, redelivery and dead letters. */
final class Acknowledgements {
  private static final int DELIVERIES_MAX = 1 + RedeliveryPolicy.DEFAULT_MAXIMUM_REDELIVERIES;

  private Acknowledgements() {}

  @Scenario
  static void aPrefetchedMessageDoesNotCountAsDelivered(Fixture f) throws Exception {
    f.send(f.queue(), "a", "b", "c");
    var session = f.session(1);
    var consumer = (ActiveMQMessageConsumer) session.createConsumer(f.queue());
    Expect.receives(consumer, "a");
    Expect.eventually("the rest is prefetched", () -> consumer.getMessageSize() == 2);
    Fixture.disconnect(session);
    var next = f.session(2).createConsumer(f.queue());
    Expect.deliveryCount(1, Expect.receives(next, "b"));
    Expect.deliveryCount(1, Expect.receives(next, "c"));
  }

  @Scenario
  static void aClientAcknowledgementCoversEarlierMessages(Fixture f) throws Exception {
    f.send(f.queue(), "a", "b", "c");
    var session = f.session(1, Session.CLIENT_ACKNOWLEDGE);
    var consumer = session.createConsumer(f.queue());
    Expect.receives(consumer, "a", "b").acknowledge();
    Expect.receives(consumer, "c");
    Fixture.disconnect(session);
    f.expectRemaining(f.queue(), "c");
  }

  @Scenario
  static void anIndividualAcknowledgementCoversOneMessage(Fixture f) throws Exception {
    f.send(f.queue(), "a", "b", "c");
    var session = f.session(1, ActiveMQSession.INDIVIDUAL_ACKNOWLEDGE);
    Expect.receives(session.createConsumer(f.queue()), "a", "b").acknowledge();
    Fixture.disconnect(session);
    f.expectRemaining(f.queue(), "a", "c");
  }

  @Scenario
  static void lazyAcknowledgementsSettleEverything(Fixture f) throws Exception {
    var optimizing = f.factory(1);
    optimizing.setOptimizeAcknowledge(true);
    var connection = f.open(optimizing);
    connection.start();
    var optimized = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    for (var session : List.of(f.session(1, Session.DUPS_OK_ACKNOWLEDGE), optimized)) {
      f.send(f.queue(), Fixture.numbers(25));
      var consumer = session.createConsumer(f.queue("?consumer.prefetchSize=10"));
      Expect.receives(consumer, Fixture.numbers(25));
      consumer.close();
      Fixture.disconnect(session);
      f.expectRemaining(f.queue());
    }
  }

  @Scenario
  static void unacknowledgedMessagesMayExceedThePrefetch(Fixture f) throws Exception {
    f.send(f.queue(), Fixture.numbers(20));
    var session = f.session(1, Session.CLIENT_ACKNOWLEDGE);
    var consumer = session.createConsumer(f.queue("?consumer.prefetchSize=4"));
    Expect.receives(consumer, Fixture.numbers(20)).acknowledge();
    Fixture.disconnect(session);
    f.expectRemaining(f.queue());
  }

  @Scenario
  static void prefetchZeroTakesOnlyWhatIsAskedFor(Fixture f) throws Exception {
    var pulled = f.queue("?consumer.prefetchSize=0");
    var first = f.session(1).createConsumer(pulled);
    var second = f.session(2).createConsumer(pulled);
    Expect.equal(null, first.receiveNoWait());
    Expect.equal(null, second.receive(50));
    f.send(f.queue(), "a", "b", "c");
    Expect.receives(second, "a");
    Expect.receives(first, "b");
    Expect.equal("c", Expect.text(second.receiveNoWait()));
    f.send(f.queue(), f.message("d", ScheduledMessage.AMQ_SCHEDULED_DELAY, 500L));
    Expect.equal("d", Expect.text(first.receive()));
  }

  @Scenario
  static void prefetchOneLeavesTheRestToOthers(Fixture f) throws Exception {
    var single = f.queue("?consumer.prefetchSize=1");
    var idle = (ActiveMQMessageConsumer) f.session(1).createConsumer(single);
    f.send(f.queue(), "a", "b", "c", "d");
    Expect.eventually("one message is prefetched", () -> idle.getMessageSize() == 1);
    Expect.receives(f.session(2).createConsumer(single), "b", "c", "d");
    Expect.receives(idle, "a");
  }

  @Scenario
  static void deliveriesAreCountedAcrossConsumers(Fixture f) throws Exception {
    f.send(f.queue(), "a");
    for (int count = 1; count <= 3; count++) {
      var session = f.session(count, Session.CLIENT_ACKNOWLEDGE);
      Expect.deliveryCount(count, Expect.receives(session.createConsumer(f.queue()), "a"));
      Fixture.disconnect(session);
    }
  }

  @Scenario
  static void aBrokenConnectionReturnsItsMessages(Fixture f) throws Exception {
    f.send(f.queue(), "a");
    var connection = f.connect(1);
    var session = connection.createSession(false, Session.CLIENT_ACKNOWLEDGE);
    Expect.receives(session.createConsumer(f.queue()), "a");
    connection.getTransport().narrow(Socket.class).close();
    Expect.deliveryCount(2, Expect.receives(f.session(2).createConsumer(f.queue()), "a"));
    Expect.eventually("the client notices", connection::isTransportFailed);
    f.abandon(connection);
  }

  @Scenario
  static void recoveryRedeliversInOrder(Fixture f) throws Exception {
    f.send(f.queue(), "a", "b");
    var session = f.session(1, Session.CLIENT_ACKNOWLEDGE);
    var consumer = session.createConsumer(f.queue());
    Expect.receives(consumer, "a", "b");
    session.recover();
    var last = Expect.receives(consumer, "a", "b");
    Expect.deliveryCount(2, last);
    last.acknowledge();
    Fixture.disconnect(session);
    f.expectRemaining(f.queue());
  }

  @Scenario
  static void repeatedRollbacksMakeADeadLetter(Fixture f) throws Exception {
    var poison = f.message("poison", "scenario", f.name);
    f.send(f.queue(), poison, f.message("next"));
    var session = f.session(1, Session.SESSION_TRANSACTED);
    var consumer = session.createConsumer(f.queue());
    for (int count = 1; count <= DELIVERIES_MAX; count++) {
      Expect.deliveryCount(count, Expect.receives(consumer, "poison"));
      session.rollback();
    }
    Expect.receives(consumer, "next");
    session.commit();
    var dead = (ActiveMQMessage) Expect.receives(f.deadLetters(), "poison");
    Expect.equal(poison.getJMSMessageID(), dead.getJMSMessageID());
    Expect.equal(f.queue(), dead.getOriginalDestination());
    var cause = dead.getStringProperty("dlqDeliveryFailureCause");
    Expect.that(cause != null && cause.contains("redelivery policy"), "a cause is given: " + cause);
    Fixture.disconnect(session);
    f.expectRemaining(f.queue());
  }

  /** ActiveMQ drops such a message and quorumq keeps it, but no JMS client can tell. */
  @Scenario
  static void aPoisonMessageThatIsNotPersistentIsNotSeenAgain(Fixture f) throws Exception {
    var producer = f.producer(f.queue());
    producer.setDeliveryMode(DeliveryMode.NON_PERSISTENT);
    producer.send(f.message("fleeting", "scenario", f.name));
    var factory = f.factory(1);
    factory.getRedeliveryPolicy().setMaximumRedeliveries(1);
    var connection = f.open(factory);
    connection.start();
    var session = connection.createSession(true, Session.SESSION_TRANSACTED);
    var consumer = session.createConsumer(f.queue());
    for (var text : List.of("fleeting", "persistent")) {
      if (text.equals("persistent")) {
        f.send(f.queue(), f.message(text, "scenario", f.name));
      }
      for (int count = 1; count <= 2; count++) {
        Expect.deliveryCount(count, Expect.receives(consumer, text));
        session.rollback();
      }
    }
    Expect.receives(f.deadLetters(), "persistent");
    connection.close();
    try (var browser = f.session(2).createBrowser(f.queue())) {
      Expect.that(!browser.getEnumeration().hasMoreElements(), "a browser finds nothing");
    }
    f.expectRemaining(f.queue());
    f.connect(1).destroyDestination(f.queue());
  }

  @Scenario
  static void aFailingDurableListenerMakesADeadLetter(Fixture f) throws Exception {
    var calls = new AtomicInteger();
    f.identifiedSession(1)
        .createDurableSubscriber(f.topic(), "audit")
        .setMessageListener(message -> {
          throw new IllegalArgumentException("attempt " + calls.incrementAndGet());
        });
    f.send(f.topic(), f.message("poison", "scenario", f.name));
    Expect.receives(f.deadLetters(), "poison");
    Expect.equal(DELIVERIES_MAX, calls.get());
  }
}
