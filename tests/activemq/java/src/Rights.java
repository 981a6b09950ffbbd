import jakarta.jms.JMSSecurityException;
import jakarta.jms.Session;
import java.util.List;
import org.apache.activemq.ActiveMQConnectionFactory;
import org.apache.activemq.command.ActiveMQQueue;

/** Covers logins and ACLs. The user "sender" may only produce, and has the owner's password. */
final class Rights {
  private Rights() {}

  @Scenario
  static void aWrongOrMissingLoginIsRefused(Fixture f) throws Exception {
    for (var factory :
        List.of(
            new ActiveMQConnectionFactory(System.getenv("JMS_USER"), "wrong", f.url(0)),
            new ActiveMQConnectionFactory("admin", "admin", f.url(1)),
            new ActiveMQConnectionFactory(f.url(2)))) {
      var connection = f.open(factory);
      Expect.refused(JMSSecurityException.class, connection::start);
      f.abandon(connection);
    }
  }

  @Scenario
  static void aUserHasOnlyItsRights(Fixture f) throws Exception {
    f.send(f.queue(), "a");
    f.send(f.topic(), "a");
    var factory = f.factory(1);
    factory.setUserName("sender");
    var connection = f.open(factory);
    connection.start();
    var session = connection.createSession(false, Session.AUTO_ACKNOWLEDGE);
    var foreign = new ActiveMQQueue("forbidden");
    for (var action :
        List.<Expect.Action>of(
            () -> session.createConsumer(f.queue()),
            () -> session.createConsumer(f.topic()),
            () -> Queues.browse(session, f.queue(), null),
            () -> connection.destroyDestination(f.queue()),
            () -> Fixture.send(session, foreign, "a"),
            () -> f.send(foreign, "a"))) {
      Expect.refused(JMSSecurityException.class, action);
    }
    Fixture.send(session, f.queue(), "b");
    f.expectRemaining(f.queue(), "a", "b");
  }
}
