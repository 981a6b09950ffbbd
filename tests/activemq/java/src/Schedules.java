import jakarta.jms.Destination;
import jakarta.jms.JMSException;
import jakarta.jms.Message;
import jakarta.jms.Session;
import jakarta.jms.Topic;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.apache.activemq.ScheduledMessage;
import org.apache.activemq.command.ActiveMQMessage;
import org.apache.activemq.command.ActiveMQTopic;

/** Covers delayed and recurring delivery, and the scheduler's management topic. */
final class Schedules {
  private static final String DELAY = ScheduledMessage.AMQ_SCHEDULED_DELAY;
  private static final String PERIOD = ScheduledMessage.AMQ_SCHEDULED_PERIOD;
  private static final String REPEAT = ScheduledMessage.AMQ_SCHEDULED_REPEAT;
  private static final String CRON = ScheduledMessage.AMQ_SCHEDULED_CRON;
  private static final String ID = ScheduledMessage.AMQ_SCHEDULED_ID;
  private static final String ACTION = ScheduledMessage.AMQ_SCHEDULER_ACTION;
  private static final Topic MANAGEMENT =
      new ActiveMQTopic(ScheduledMessage.AMQ_SCHEDULER_MANAGEMENT_DESTINATION);
  private static final long HOUR_MS = 3_600_000;

  private Schedules() {}

  @Scenario
  static void aDelayedMessageIsNotEarly(Fixture f) throws Exception {
    for (var destination : List.<Destination>of(f.queue(), f.topic())) {
      var consumer = f.session(1).createConsumer(destination);
      var delayed = f.message("delayed", DELAY, 1_000L);
      f.send(destination, f.message("distant", DELAY, HOUR_MS), delayed);
      Expect.receives(consumer, "delayed");
      long waitedMs = System.currentTimeMillis() - delayed.getJMSTimestamp();
      Expect.that(waitedMs >= 500, "it was delayed, but it took " + waitedMs + " ms");
    }
  }

  @Scenario
  static void aPeriodicMessageRepeatsAsOftenAsAsked(Fixture f) throws Exception {
    var consumer = f.session(1).createConsumer(f.queue());
    f.send(f.queue(), f.message("tick", PERIOD, 1_000L, REPEAT, 2, "size", 7));
    var ids = new HashSet<String>();
    for (int i = 0; i < 3; i++) {
      var tick = Expect.receives(consumer, "tick");
      Expect.equal(7, tick.getObjectProperty("size"));
      Expect.that(ids.add(tick.getJMSMessageID()), "each occurrence has its own id");
    }
    f.send(f.queue(), f.message("end", DELAY, 2_000L));
    Expect.receives(consumer, "end");
  }

  @Scenario
  static void aScheduleBeginsWithItsTransaction(Fixture f) throws Exception {
    var consumer = f.session(2).createConsumer(f.queue());
    var session = f.session(1, Session.SESSION_TRANSACTED);
    var producer = session.createProducer(f.queue());
    producer.send(f.message("dropped", DELAY, 100L));
    session.rollback();
    producer.send(f.message("kept", DELAY, 1_000L));
    session.commit();
    Expect.receives(consumer, "kept");
  }

  @Scenario
  static void schedulesAreListedAndRemoved(Fixture f) throws Exception {
    f.send(
        f.queue(),
        f.message("cron", CRON, "0 3 1 1 *", "scenario", f.name),
        f.message("periodic", DELAY, HOUR_MS, PERIOD, HOUR_MS, REPEAT, 5, "scenario", f.name));
    var jobs = listed(f, "periodic");
    Expect.equal(Set.of("cron", "periodic"), jobs.keySet());
    Expect.equal("0 3 1 1 *", jobs.get("cron").getStringProperty(CRON));
    var id = jobs.get("cron").getStringProperty(ID);
    f.send(MANAGEMENT, f.message("", ACTION, "REMOVE", ID, id));
    Expect.equal(Set.of("periodic"), listed(f, "periodic").keySet());
  }

  @Scenario
  static void aBadCronExpressionIsRefused(Fixture f) throws Exception {
    var message = (ActiveMQMessage) f.message("never");
    message.setProperty(CRON, "every day"); // The JMS setters would check it in the client.
    Expect.refused(JMSException.class, () -> f.send(f.queue(), message));
    f.expectRemaining(f.queue());
  }

  /** A listing has no end marker, so this asks twice and stops when a known job is repeated. */
  private static Map<String, Message> listed(Fixture f, String known) throws JMSException {
    var request = f.message("", ACTION, "BROWSE");
    request.setJMSReplyTo(f.sending().createTemporaryQueue());
    var replies = f.sending().createConsumer(request.getJMSReplyTo());
    f.send(MANAGEMENT, request, request);
    var jobs = new HashMap<String, Message>();
    while (true) {
      var job = Expect.next(replies);
      if (f.name.equals(job.getStringProperty("scenario"))
          && jobs.put(Expect.text(job), job) != null
          && Expect.text(job).equals(known)) {
        return jobs;
      }
    }
  }
}
