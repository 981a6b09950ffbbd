import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.Session;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import org.apache.activemq.command.ActiveMQQueue;
import org.apache.activemq.command.ActiveMQTopic;

/** Covers subscribers, durable subscribers and virtual topics. */
final class Topics {
  private Topics() {}

  @Scenario
  static void everySubscriberGetsWhatIsSentAfterItJoined(Fixture f) throws Exception {
    f.send(f.topic(), "unheard");
    var early = f.session(1).createConsumer(f.topic());
    f.send(f.topic(), "a");
    var late = f.session(2).createConsumer(f.topic());
    f.send(f.topic(), "b", "c");
    Expect.receives(early, "a", "b", "c");
    Expect.equal(f.topic(), Expect.receives(late, "b", "c").getJMSDestination());
  }

  @Scenario
  static void aSubscriberGoesBeyondItsPrefetch(Fixture f) throws Exception {
    var subscriber = f.session(1).createConsumer(f.topic("?consumer.prefetchSize=4"));
    f.send(f.topic(), Fixture.numbers(25));
    Expect.receives(subscriber, Fixture.numbers(25));
  }

  @Scenario
  static void aSelectorFiltersASubscription(Fixture f) throws Exception {
    var large = f.session(1).createConsumer(f.topic(), "size > 5");
    var unsized = f.session(2).createConsumer(f.topic(), "size IS NULL");
    f.send(f.topic(), f.message("a", "size", 1), f.message("b"), f.message("c", "size", 9));
    Expect.receives(large, "c");
    Expect.receives(unsized, "b");
  }

  @Scenario
  static void noLocalHidesTheConnectionsOwnMessages(Fixture f) throws Exception {
    var session = f.session(1);
    var subscriber = session.createConsumer(f.topic(), null, true);
    Fixture.send(session, f.topic(), "own");
    f.send(f.topic(), "foreign");
    Expect.receives(subscriber, "foreign");
  }

  @Scenario
  static void aDurableSubscriberResumesOnAnotherNode(Fixture f) throws Exception {
    f.send(f.topic(), "unheard");
    var session = f.identifiedSession(1, Session.CLIENT_ACKNOWLEDGE);
    var subscriber = session.createDurableSubscriber(f.topic(), "audit");
    f.send(f.topic(), "a", "b");
    Expect.receives(subscriber, "a").acknowledge();
    Expect.receives(subscriber, "b");
    Fixture.disconnect(session);
    f.send(f.topic(), "c");
    var resumed = f.identifiedSession(2).createDurableSubscriber(f.topic(), "audit");
    Expect.deliveryCount(2, Expect.receives(resumed, "b"));
    Expect.deliveryCount(1, Expect.receives(resumed, "c"));
  }

  @Scenario
  static void changingTheSelectorRestartsADurableSubscription(Fixture f) throws Exception {
    var session = f.identifiedSession(1);
    session.createDurableSubscriber(f.topic(), "audit", "n = 1", false).close();
    f.send(f.topic(), f.message("a", "n", 2), f.message("b", "n", 1), f.message("c", "n", 1));
    try (var subscriber = session.createDurableSubscriber(f.topic(), "audit", "n = 1", false)) {
      Expect.receives(subscriber, "b");
    }
    var changed = session.createDurableSubscriber(f.topic(), "audit", "n > 0", false);
    f.send(f.topic(), f.message("d", "n", 2));
    Expect.receives(changed, "d");
  }

  @Scenario
  static void changingTheTopicRestartsADurableSubscription(Fixture f) throws Exception {
    var session = f.identifiedSession(1);
    session.createDurableSubscriber(f.topic(), "audit").close();
    f.send(f.topic(), "old");
    session.createDurableSubscriber(f.topic("-other"), "audit").close();
    var returned = session.createDurableSubscriber(f.topic(), "audit");
    f.send(f.topic(), "new");
    Expect.receives(returned, "new");
  }

  @Scenario
  static void unsubscribingDropsTheBacklog(Fixture f) throws Exception {
    var session = f.identifiedSession(1);
    var active = session.createDurableSubscriber(f.topic(), "audit");
    Expect.refused(JMSException.class, () -> session.createDurableSubscriber(f.topic(), "audit"));
    Expect.refused(JMSException.class, () -> session.unsubscribe("audit"));
    active.close();
    f.send(f.topic(), "old");
    session.unsubscribe("audit");
    Expect.refused(InvalidDestinationException.class, () -> session.unsubscribe("audit"));
    var renewed = session.createDurableSubscriber(f.topic(), "audit");
    f.send(f.topic(), "new");
    Expect.receives(renewed, "new");
  }

  @Scenario
  static void aVirtualTopicFeedsEachConsumerQueue(Fixture f) throws Exception {
    var topic = new ActiveMQTopic("VirtualTopic." + f.name);
    var billing = new Inbox(f, new ActiveMQQueue("Consumer.billing.VirtualTopic." + f.name), 2);
    var shipping = new ActiveMQQueue("Consumer.shipping.VirtualTopic." + f.name);
    var absent = f.session(2);
    absent.createConsumer(shipping);
    Fixture.disconnect(absent);
    var subscriber = f.session(1).createConsumer(topic);
    f.send(topic, Fixture.numbers(6));
    var billed = new TreeSet<String>();
    for (int i = 0; i < 6; i++) {
      billed.add(billing.next().text());
    }
    Expect.equal(Set.of(Fixture.numbers(6)), billed);
    Expect.receives(subscriber, Fixture.numbers(6));
    Expect.equal(List.of(Fixture.numbers(6)), Queues.browse(f.session(1), shipping, null));
    Expect.receives(f.session(2).createConsumer(shipping), Fixture.numbers(6));
  }
}
