import jakarta.jms.Destination;
import jakarta.jms.Session;
import java.util.List;

/** Covers transacted sessions. */
final class Transactions {
  private Transactions() {}

  @Scenario
  static void sendsAppearOnlyAfterACommit(Fixture f) throws Exception {
    var consumer = f.session(2).createConsumer(f.queue());
    var subscriber = f.session(2).createConsumer(f.topic());
    var session = f.session(1, Session.SESSION_TRANSACTED);
    session.commit();
    List<Destination> destinations = List.of(f.queue(), f.topic());
    for (var destination : destinations) {
      Fixture.send(session, destination, "dropped");
    }
    session.rollback();
    for (var destination : destinations) {
      Fixture.send(session, destination, "a", "b");
      f.send(destination, "outside");
    }
    Expect.receives(consumer, "outside");
    Expect.receives(subscriber, "outside");
    session.commit();
    Expect.receives(consumer, "a", "b");
    Expect.receives(subscriber, "a", "b");
  }

  @Scenario
  static void receivingAndSendingCommitTogether(Fixture f) throws Exception {
    f.send(f.queue(), "a", "b");
    var session = f.session(1, Session.SESSION_TRANSACTED);
    var consumer = session.createConsumer(f.queue());
    Expect.receives(consumer, "a");
    Fixture.send(session, f.queue("-out"), "first attempt");
    session.rollback();
    Expect.deliveryCount(2, Expect.receives(consumer, "a"));
    Fixture.send(session, f.queue("-out"), "second attempt");
    session.commit();
    Expect.receives(consumer, "b");
    Fixture.send(session, f.queue("-out"), "never committed");
    Fixture.disconnect(session);
    f.expectRemaining(f.queue(), "b");
    f.expectRemaining(f.queue("-out"), "second attempt");
  }

  @Scenario
  static void aCommitMayFollowTheConsumersClose(Fixture f) throws Exception {
    f.send(f.queue(), "a", "b");
    var session = f.session(1, Session.SESSION_TRANSACTED);
    try (var consumer = session.createConsumer(f.queue())) {
      Expect.receives(consumer, "a");
    }
    session.commit();
    Fixture.disconnect(session);
    f.expectRemaining(f.queue(), "b");
  }

  @Scenario
  static void aTransactionMayExceedThePrefetch(Fixture f) throws Exception {
    var session = f.session(1, Session.SESSION_TRANSACTED);
    var consumer = session.createConsumer(f.queue());
    Fixture.send(session, f.queue(), Fixture.numbers(1_200));
    session.commit();
    Expect.receives(consumer, Fixture.numbers(1_200));
    session.commit();
    Fixture.disconnect(session);
    f.expectRemaining(f.queue());
  }

  @Scenario
  static void aTransactionSpansSubscribersAndTemporaryQueues(Fixture f) throws Exception {
    var session = f.identifiedSession(1, Session.SESSION_TRANSACTED);
    var durable = session.createDurableSubscriber(f.topic(), "audit");
    var plain = session.createConsumer(f.topic());
    var request = f.message("ping");
    request.setJMSReplyTo(f.sending().createTemporaryQueue());
    var replies = f.sending().createConsumer(request.getJMSReplyTo());
    f.send(f.topic(), request);
    Expect.receives(plain, "ping");
    Fixture.send(session, Expect.receives(durable, "ping").getJMSReplyTo(), "pong");
    session.commit();
    Expect.receives(replies, "pong");
    Fixture.disconnect(session);
    f.send(f.topic(), "later");
    Expect.receives(f.identifiedSession(2).createDurableSubscriber(f.topic(), "audit"), "later");
  }
}
