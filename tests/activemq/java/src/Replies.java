import jakarta.jms.InvalidDestinationException;
import jakarta.jms.JMSException;
import jakarta.jms.Queue;
import jakarta.jms.Session;
import java.util.List;
import org.apache.activemq.DestinationDoesNotExistException;

/** Covers request and reply through temporary destinations. */
final class Replies {
  private Replies() {}

  @Scenario
  static void repliesReachTemporaryQueuesAndTopics(Fixture f) throws Exception {
    var serving = f.session(1);
    var requests = serving.createConsumer(f.queue());
    var session = f.sending();
    for (int round = 0; round < 4; round++) {
      var replyTo =
          round % 2 == 0 ? session.createTemporaryQueue() : session.createTemporaryTopic();
      var replies = session.createConsumer(replyTo);
      var request = f.message("ping");
      request.setJMSReplyTo(replyTo);
      f.send(f.queue(), request);

      var received = Expect.receives(requests, "ping");
      var reply = serving.createTextMessage("pong");
      reply.setJMSCorrelationID(received.getJMSMessageID());
      serving.createProducer(received.getJMSReplyTo()).send(reply);

      var answer = Expect.receives(replies, "pong");
      Expect.equal(request.getJMSMessageID(), answer.getJMSCorrelationID());
      Expect.equal(replyTo, answer.getJMSDestination());
    }
  }

  @Scenario
  static void aLaterConnectionKnowsATemporaryQueue(Fixture f) throws Exception {
    var temporary = f.sending().createTemporaryQueue();
    var request = f.message("ping");
    request.setJMSReplyTo(temporary);
    f.send(f.queue(), request);
    var serving = f.session(2);
    var replyTo = Expect.receives(serving.createConsumer(f.queue()), "ping").getJMSReplyTo();
    Fixture.send(serving, replyTo, "early", "pong");
    Expect.receives(f.sending().createConsumer(temporary), "early", "pong");
  }

  @Scenario
  static void aDeletedTemporaryQueueRefusesMessages(Fixture f) throws Exception {
    var other = f.session(2);
    var owner = f.session(1);
    var deleted = owner.createTemporaryQueue();
    var abandoned = owner.createTemporaryQueue();
    for (var queue : List.of(deleted, abandoned)) {
      Expect.eventually("the queue is announced", () -> accepts(other, queue));
    }
    deleted.delete();
    Expect.eventually("deletion is announced", () -> !accepts(other, deleted));
    Expect.that(accepts(other, abandoned), "the other queue remains");
    Fixture.disconnect(owner);
    Expect.eventually("the queue ends with its connection", () -> !accepts(other, abandoned));
  }

  private static boolean accepts(Session session, Queue queue) throws JMSException {
    try {
      Fixture.send(session, queue, "a");
      return true;
    } catch (InvalidDestinationException | DestinationDoesNotExistException gone) {
      return false; // The second is the broker's answer if the advisory is still on its way.
    }
  }
}
