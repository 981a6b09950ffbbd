import jakarta.jms.DeliveryMode;
import jakarta.jms.InvalidSelectorException;
import jakarta.jms.Session;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.apache.activemq.ActiveMQMessageConsumer;
import org.apache.activemq.command.ConsumerId;
import org.apache.activemq.command.ConsumerInfo;

/** Covers the choice among the consumers of a queue: selectors, groups and exclusive consumers. */
final class Dispatch {
  private static final String GROUP = "JMSXGroupID";

  private Dispatch() {}

  @Scenario
  static void aSkippedMessageStaysForOthers(Fixture f) throws Exception {
    var red = f.session(1).createConsumer(f.queue(), "color = 'red'");
    f.send(
        f.queue(),
        f.message("a", "color", "blue", "size", 1),
        f.message("b", "color", "red"),
        f.message("c"),
        f.message("d", "color", "blue", "size", 7),
        f.message("e", "color", "red"));
    Expect.receives(red, "b", "e");
    Expect.receives(f.session(2).createConsumer(f.queue(), "size BETWEEN 5 AND 9"), "d");
    Expect.deliveryCount(1, Expect.receives(f.session(0).createConsumer(f.queue()), "a", "c"));
  }

  @Scenario
  static void selectorsSeeHeadersAndTypes(Fixture f) throws Exception {
    var typed = f.message("typed");
    typed.setJMSType("invoice");
    var correlated = f.message("correlated");
    correlated.setJMSCorrelationID("order-7");
    var identified = f.message("identified");
    f.send(f.queue(), f.message("text", "n", "2"), typed, correlated, identified);
    f.send(f.queue(), f.message("number", "n", (short) 2), f.message("flag", "urgent", true));
    f.producer(f.queue()).send(f.message("important"), DeliveryMode.NON_PERSISTENT, 8, 0);
    var session = f.session(1);
    for (var entry :
        List.of(
            Map.entry("JMSPriority > 4 AND JMSDeliveryMode = 'NON_PERSISTENT'", "important"),
            Map.entry("urgent", "flag"),
            Map.entry("n = 2.0", "number"),
            Map.entry("JMSMessageID = '" + identified.getJMSMessageID() + "'", "identified"),
            Map.entry("JMSCorrelationID LIKE 'order-_'", "correlated"),
            Map.entry("JMSType IN ('invoice', 'receipt')", "typed"),
            Map.entry("n = '2' AND JMSTimestamp > 0", "text"))) {
      Expect.receives(session.createConsumer(f.queue(), entry.getKey()), entry.getValue());
    }
  }

  @Scenario
  static void aBadSelectorIsRefused(Fixture f) throws Exception {
    var connection = f.connect(1);
    var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    var taken = ((ActiveMQMessageConsumer) session.createConsumer(f.topic())).getConsumerId();
    // The client checks selectors itself, so only a command that is built here reaches the broker.
    var info = new ConsumerInfo(new ConsumerId(taken.getParentId(), taken.getValue() + 1_000));
    info.setDestination(f.queue());
    info.setSelector("color = = 'red'");
    Expect.refused(InvalidSelectorException.class, () -> connection.syncSendPacket(info));
    f.send(f.queue(), "a");
    Expect.receives(session.createConsumer(f.queue()), "a");
  }

  @Scenario
  static void aGroupStaysWithOneConsumer(Fixture f) throws Exception {
    var inbox = new Inbox(f, f.queue(), 3);
    for (int i = 0; i < 40; i++) {
      f.send(f.queue(), f.message("" + i / 8, GROUP, "group-" + i % 8));
    }
    var owners = new HashMap<String, Integer>();
    var counts = new HashMap<String, Integer>();
    for (int i = 0; i < 40; i++) {
      var arrival = inbox.next();
      var group = arrival.message().getStringProperty(GROUP);
      Expect.equal(owners.computeIfAbsent(group, key -> arrival.consumer()), arrival.consumer());
      Expect.equal("" + (counts.merge(group, 1, Integer::sum) - 1), arrival.text());
    }
    Expect.that(Set.copyOf(owners.values()).size() > 1, "the groups are spread: " + owners);
  }

  @Scenario
  static void aGroupFailsOverWithItsUnacknowledgedMessages(Fixture f) throws Exception {
    var owner = f.session(1, Session.CLIENT_ACKNOWLEDGE);
    var first = owner.createConsumer(f.queue());
    f.send(f.queue(), f.message("a", GROUP, "g"));
    Expect.receives(first, "a").acknowledge();
    var second = f.session(2).createConsumer(f.queue());
    f.send(f.queue(), f.message("b", GROUP, "g"), f.message("c", GROUP, "g"));
    Expect.receives(first, "b", "c");
    Fixture.disconnect(owner);
    f.send(f.queue(), f.message("d", GROUP, "g"));
    Expect.receives(second, "b", "c", "d");
  }

  @Scenario
  static void aNewOwnerIsToldOfItsGroup(Fixture f) throws Exception {
    var consumer = f.session(1).createConsumer(f.queue());
    f.send(f.queue(), f.message("a", GROUP, "g"), f.message("b", GROUP, "g"));
    var flag = "JMSXGroupFirstForConsumer";
    Expect.equal(true, Expect.receives(consumer, "a").getBooleanProperty(flag));
    Expect.equal(false, Expect.receives(consumer, "b").getBooleanProperty(flag));
  }

  @Scenario
  static void aNegativeSequenceClosesAGroup(Fixture f) throws Exception {
    var first = f.session(1).createConsumer(f.queue(), "step < 3");
    f.send(f.queue(), f.message("a", GROUP, "g", "step", 1));
    f.send(f.queue(), f.message("b", GROUP, "g", "step", 2, "JMSXGroupSeq", -1));
    Expect.equal(-1, Expect.receives(first, "a", "b").getIntProperty("JMSXGroupSeq"));
    f.send(f.queue(), f.message("c", GROUP, "g", "step", 3));
    Expect.receives(f.session(2).createConsumer(f.queue()), "c");
  }

  @Scenario
  static void anExclusiveConsumerGetsEverythingUntilItLeaves(Fixture f) throws Exception {
    var inbox = new Inbox(f, f.queue("?consumer.exclusive=true"), 3);
    for (int owner = 0; owner < 2; owner++) {
      f.send(f.queue(), Fixture.numbers(6));
      for (var text : Fixture.numbers(6)) {
        var arrival = inbox.next();
        Expect.equal(List.of(owner, text), List.of(arrival.consumer(), arrival.text()));
      }
      inbox.disconnect(owner);
    }
  }
}
