import jakarta.jms.InvalidClientIDException;
import jakarta.jms.Session;
import org.apache.activemq.ScheduledMessage;

/** Covers client ids, keep-alives and the options of the wire format. */
final class Connections {
  private Connections() {}

  @Scenario
  static void aClientIdHasOneConnection(Fixture f) throws Exception {
    var first = f.identifiedSession(1);
    for (int node : new int[] {1, 2}) {
      Expect.refused(InvalidClientIDException.class, () -> f.identifiedSession(node));
    }
    Fixture.send(first, f.queue(), "a");
    Fixture.disconnect(first);
    Expect.receives(f.identifiedSession(2).createConsumer(f.queue()), "a");
  }

  @Scenario
  static void keepAlivesHoldAnIdleConnection(Fixture f) throws Exception {
    var factory = f.factory(1);
    // The initial delay also limits the handshake.
    var options = "?wireFormat.maxInactivityDurationInitalDelay=4000";
    factory.setBrokerURL(f.url(1) + options + "&wireFormat.maxInactivityDuration=3000");
    var connection = f.open(factory);
    connection.start();
    var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    var consumer = session.createConsumer(f.queue());
    f.send(f.queue(), f.message("late", ScheduledMessage.AMQ_SCHEDULED_DELAY, 11_000L));
    Expect.receives(consumer, "late");
  }
}
